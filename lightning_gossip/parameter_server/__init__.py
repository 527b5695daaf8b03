"""Downpour's parameter server and its client, without Lightning (Dean et al. 2012, §4.1).

The server is divided into *shards*: processes that each hold a part of the parameters. A *training* lasts from one
initialisation of the shards to the next. It is usually a whole ``fit``, but the learning-rate finder starts another.

This package may import ``exchange`` and the layers below. Read ``protocol`` first: the rules for workers and shards.

* Both sides: ``messages`` (the payloads) and ``optimizers``.
* ``server``: a shard. ``worker``: the parts of a worker, which reaches the shards through ``shard_links``.
* ``scheme`` and ``exchange``: Downpour behind the interface that all training loops use.

Shards start with ``python -m``, because ``spawn`` would run a script again that has no ``__main__`` guard.

Tests: ``tests/parameter_server/``.
"""
