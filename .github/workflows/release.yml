# Builds and checks the wheel and the sdist of a version tag, and keeps them as an artifact. It publishes nothing.
# This workflow passes actionlint, but has not run yet.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make build PYTHON=python
      - name: Check that the tag names the version that was built
        run: ls "dist/lightning_gossip-${GITHUB_REF_NAME#v}.tar.gz"
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/
          if-no-files-found: error
