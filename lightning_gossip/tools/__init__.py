"""Tools that training does not need: the commands ``plan``, ``check`` and ``report``, and a reader of event files.

Tests: ``tests/tools/``.
"""
