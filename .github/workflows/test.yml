name: test

on:
  pull_request:
  push:
    branches: [main]
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  change:
    if: github.event_name == 'pull_request' || github.event_name == 'push'
    strategy:
      fail-fast: false
      matrix:
        targets: [quick, test, test-upgrade]
    uses: ./.github/workflows/make.yml
    with:
      targets: ${{ matrix.targets }}
  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04]
        # The parts of `make test-all` are separate jobs, because a job ends after six hours.
        targets:
          - test test-upgrade
          - test-release RELEASE_STAGES="e2e upgrade"
          - test-release RELEASE_STAGES=ignored
          - test-release RELEASE_STAGES="openapi kubernetes models seeds schedules docs fuzz"
          - build chaos HOLDFAST_BIN_DIR=target/release
          - test-kernels RUNS=cards KERNELS=bullseye
          - test-kernels RUNS=cards KERNELS=bookworm
          - test-kernels RUNS=cards KERNELS=bookworm-backports
          - test-kernels RUNS="packages lan frr kubelet"
          - test-kernels RUNS="nodes compose"
          - test-ansible
          - release
        include:
          - {targets: release, runner: ubuntu-24.04-arm}
    uses: ./.github/workflows/make.yml
    with:
      targets: ${{ matrix.targets }}
      runner: ${{ matrix.runner }}
  macos:
    runs-on: macos-15
    steps:
      - uses: actions/checkout@v4
      - run: cargo run --release --locked -p holdfast-cli -- --version
      - uses: actions/upload-artifact@v4
        with:
          name: holdfast-macos
          path: target/release/holdfast
