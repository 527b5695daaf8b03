"""Downpour's parameter server and its client, without Lightning (Dean et al. 2012, §4.1).

This subpackage may import from exchange (flat buffers, consensus), transport and membership.

* Both sides: ``protocol`` (the rules), ``messages`` (their payloads), ``optimizers``.
* Server: ``shard`` (parameters), ``worker_registry``, ``session`` (one link), ``server`` (all links), ``process``.
* Worker: ``updates`` (arithmetic), ``workers`` (their numbers), ``shard_links``, ``pending_requests``,
  ``snapshot``, ``client``, ``consensus``.

Shards start with ``python -m``, because ``spawn`` would run a script again that has no ``__main__`` guard.
"""
