name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          # The last one is the default, and the other gets the newest JAX.
          python-version: |
            3.13
            3.11
      - run: .ci/run
        env:
          # The runner has 14 GB of disk, too little for PyTorch's CUDA build.
          TORCH_INDEX: https://download.pytorch.org/whl/cpu
          PIP_NO_CACHE_DIR: "1"
