"""Asynchronous gossip: each rank exchanges at its own pace, without waiting for a partner.

Read :mod:`.exchange` first, then :mod:`.agreement`, the protocol by which two ranks agree on one pair of snapshots.

Tests: ``tests/exchange/asynchronous/``.
"""
