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
        targets: [quick, test, test-minimum-rust]
    uses: ./.github/workflows/make.yml
    with:
      targets: ${{ matrix.targets }}
  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        targets: [test-all, deb dist]
    uses: ./.github/workflows/make.yml
    with:
      targets: ${{ matrix.targets }}
