"""Synchronous gossip (``pairwise``), and the parts that it shares with asynchronous gossip.

Tests: ``tests/exchange/gossip/``.
"""
