"""LocalSGD and DiLoCo: rounds in which all replicas average their changes.

Tests: ``tests/exchange/rounds/``.
"""
