# A tag such as v1.2.3 runs the tests, builds and attests the packages, and drafts a release with them,
# their checksums and install.sh.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  # The workspace's rust-version.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  check:
    uses: ./.github/workflows/check.yml

  linux:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component llvm-tools
      - run: cargo install --locked cargo-deny@0.19.0
      - run: cargo deny --locked check
      - run: sudo apt-get update && tools/build-pgo --packages | xargs sudo apt-get install -y --no-install-recommends
      - run: sudo modprobe br_netfilter
      - run: tools/build-pgo
      - name: Check that the tag is the version
        run: test "$(target/pgo/nodectl --version)" = "nodectl ${GITHUB_REF_NAME#v}"
      - run: tools/package target/pgo/nodectl target/packages
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages/nodectl*
          if-no-files-found: error

  # The client has never been built on a Mac, so its failure does not hold back the nodes' packages.
  macos:
    runs-on: macos-15
    timeout-minutes: 90
    continue-on-error: true
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo build --locked --release
      - name: Pack the client
        run: |
          name=nodectl-${GITHUB_REF_NAME#v}-darwin-arm64
          mkdir "$name"
          cp target/release/nodectl README.md CHANGELOG.md LICENSE "$name"
          tools/notices.py >"$name/NOTICES"
          "$name/nodectl" man-pages "$name/man1"
          tar -czf "$name.tar.gz" "$name"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-macos
          path: nodectl-*.tar.gz
          if-no-files-found: error

  draft:
    needs: [check, linux, macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          path: release
          merge-multiple: true
      - name: Add install.sh and the checksums
        working-directory: release
        run: |
          cp ../install.sh .
          sha256sum nodectl* install.sh >SHA256SUMS
      - uses: actions/attest-build-provenance@v2
        with:
          subject-path: release/*
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" release/* --draft --verify-tag --notes "See CHANGELOG.md."
