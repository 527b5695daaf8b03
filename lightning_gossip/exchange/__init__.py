"""Exchanges between replicas, with a folder for each algorithm: ``gossip``, ``asynchronous`` and ``rounds``.

Read ``run`` and ``steps`` first: what every training loop does with an exchange, between steps and in them.
``interface`` has the methods of an exchange in the order of their calls, and each folder's ``scheme`` has the
arguments of its algorithm.

Synchronous and asynchronous gossip are two classes: the first knows its partner from the schedule, the second
negotiates.

Tests: ``tests/exchange/``.
"""
