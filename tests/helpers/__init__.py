"""Helpers that the tests of several folders share. CONTRIBUTING.md says which one to use for what."""
