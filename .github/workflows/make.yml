# Runs one command of the Makefile on Debian 12, with the privileges that network namespaces and XDP need.
name: make

on:
  workflow_call:
    inputs:
      targets:
        type: string
        required: true
      runner:
        type: string
        default: ubuntu-24.04

permissions:
  contents: read

jobs:
  make:
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 2g
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    env:
      CARGO_INCREMENTAL: 0
      HOLDFAST_REQUIRE_ALL: 1
    steps:
      - name: Free disk space, of which a runner guarantees only 14 GB
        if: runner.environment == 'github-hosted'
        run: find /unused -mindepth 2 -delete
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build older commits.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD" && rustup component add clippy rustfmt
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      # A repository has 10 GB for caches, so only the jobs for each change use them.
      - if: github.event_name == 'pull_request' || github.event_name == 'push'
        uses: Swatinem/rust-cache@v2
        with:
          key: ${{ inputs.targets }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: echo "$TARGETS" | xargs make
        env:
          TARGETS: ${{ inputs.targets }}
          BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
      - if: inputs.targets == 'release'
        uses: actions/upload-artifact@v4
        with:
          name: release-${{ runner.arch }}
          path: target/dist
          retention-days: 3
