"""The tensors of one replica: which are shared and trained, their ``snapshots``, and the ``consensus`` model.

Read ``comparison`` first: which tensors ranks share, and whether they agree. ``updates``, ``writes`` and ``checks``
have what exchanges need to know about optimizers and the script.

Tests: ``tests/replica/``.
"""
