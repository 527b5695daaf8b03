"""Pure functions of the papers: the choice of partners, and the update rules.

This subpackage may import only ``arguments`` from the package, and uses no process group. Suggested reading order:
``topologies``, ``node_pairs`` (pairs within and across nodes), ``graphs``, ``request_order`` (partners in asynchronous
gossip), ``mixing``, ``outer`` (the outer step), ``fragments`` (parts of a model that are exchanged at different times),
``sync_interval`` (when adaptive rounds are due).

Tests: ``tests/rules/``.
"""
