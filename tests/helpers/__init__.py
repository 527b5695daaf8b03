"""Helpers that the tests of several folders share. tests/README.md says which one to use for what."""
