# The README's two commands on the three systems. Tests that need Linux, or root, skip themselves.
name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  two-commands:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - if: runner.os != 'Windows'
        run: make demo
      - if: runner.os != 'Windows'
        run: make test
      - name: Install on Windows
        if: runner.os == 'Windows'
        run: |
          python -m venv .venv
          .venv\Scripts\python -m pip install --editable ".[dev]"
      - name: Demo on Windows
        if: runner.os == 'Windows'
        run: .venv\Scripts\python examples\iris.py --devices 4 --strategy elastic-gossip
      - name: Tests on Windows
        if: runner.os == 'Windows'
        env:
          PYTHONUTF8: "1"
          OMP_NUM_THREADS: "1"
        run: .venv\Scripts\python -m pytest -n 4
