# Checks each week that the adapters still fit the newest releases of vLLM, SGLang and LMCache.
name: newest engines

on:
  schedule:
    - cron: "23 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  newest-engines:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11" # The constraints in tests/engines were made for this version.
      - run: scripts/test-engines newest
        env:
          # vLLM for CPUs needs torch for CPUs, which pip's default index lacks. Set this variable of
          # the repository to the index that PyTorch's installation page gives for CPUs.
          PIP_EXTRA_INDEX_URL: ${{ vars.TORCH_CPU_INDEX_URL }}
