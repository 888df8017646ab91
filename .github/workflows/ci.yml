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
  parts:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        run: echo "names=$(.ci/run --list | jq -Rnc '[inputs]')" >> "$GITHUB_OUTPUT"

  ci:
    needs: parts
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.names) }}
    steps:
      - uses: actions/checkout@v6
        with:
          # Generated programs run the last release from the history.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          # The last one is the default, and the other gets Colab's versions.
          python-version: |
            3.13
            3.14
      - if: matrix.part == 'minio'
        uses: mamba-org/setup-micromamba@v3
      # The tests of Slurm and of network namespaces need root.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run "$PART"
        env:
          PART: ${{ matrix.part }}
          # The runner has 14 GB of disk, too little for PyTorch's CUDA build.
          UV_TORCH_BACKEND: cpu
          PIP_NO_CACHE_DIR: "1"
