# Runs the tests marked long, and random combinations of features, failures and moves, with fresh seeds.
name: long tests

on:
  schedule:
    - cron: "41 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        part: [long, combinations, moves]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11" # The constraints in tests/engines were made for this version.
      - run: scripts/test --all ${{ matrix.part }}
        env:
          PIP_EXTRA_INDEX_URL: ${{ vars.TORCH_CPU_INDEX_URL }} # as in newest-engines.yml
