# Lints and tests every push and pull request. release.yml calls it too.
# The long tests of .ci/run need Debian's packages and kernel, which GitHub's runners lack.
name: check

on:
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: check-${{ github.ref }}
  cancel-in-progress: true

env:
  # The workspace's rust-version.
  RUSTUP_TOOLCHAIN: "1.100"
  CARGO_INCREMENTAL: "0"

jobs:
  lint:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with:
          node-version-file: tools/js/package.json
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: .ci/install-linters
      - run: .ci/lint
      - uses: actions/upload-artifact@v4
        with:
          name: manual
          path: target/site/html
          if-no-files-found: error

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Test as an ordinary user
        run: cargo test --config .ci/optimized.toml --locked --no-fail-fast
      - run: sudo apt-get update && sudo apt-get install --yes busybox-static nftables
      - name: Test as root, with containers
        run: sudo --preserve-env env "PATH=$PATH" cargo test --config .ci/optimized.toml --locked --no-fail-fast
