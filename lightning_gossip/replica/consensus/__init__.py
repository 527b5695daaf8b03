"""The mean of all replicas (``model``), and the periods in which a module holds it (``context``).

Tests: ``tests/replica/consensus/``.
"""
