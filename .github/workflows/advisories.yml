# Checks the locked dependencies against RustSec every day, because an advisory can appear without a push.
name: advisories

on:
  schedule:
    - cron: "23 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The workspace's rust-version.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: micromamba create --quiet --yes -p "$PWD/target/deny" -c conda-forge cargo-deny
      - run: target/deny/bin/cargo-deny --locked --log-level error check advisories
