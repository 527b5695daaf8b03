"""Starts, connects, watches and restarts the processes of a Trainer. Read ``launchers`` first.

Tests: ``tests/trainer/launch/``.
"""
