# The demo and the standard tests on the three systems, the static checks, and a weekly run against pre-releases.
# Tests that need Linux, or root, skip themselves.
name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  OMP_NUM_THREADS: "1"

jobs:
  two-commands:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
        python: ["3.15"]
        include:
          - os: ubuntu-latest
            python: "3.14"
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - if: runner.os != 'Windows'
        run: make demo PYTHON=python
      - if: runner.os != 'Windows'
        run: |
          make test
          .venv/bin/python -m pytest --without-short -n 4 --dist loadgroup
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
        run: .venv\Scripts\python -m pytest -n 4

  checks:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make lint PYTHON=python
      - run: make types
      - run: make docs

  pre-releases:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - name: Install torch's nightly build, and pre-releases of Lightning and transformers
        run: |
          python -m venv .venv
          .venv/bin/pip install --pre torch torchvision --index-url https://download.pytorch.org/whl/nightly/cpu
          make .venv/.installed  # first, because it would replace a Lightning above the upper bound
          .venv/bin/pip install --pre --upgrade lightning pytorch-lightning torchmetrics transformers accelerate
      - run: .venv/bin/python -m pytest -n 4 --dist loadgroup
