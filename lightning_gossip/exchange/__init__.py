"""Exchanges between replicas, and the consensus model.

This subpackage may import ``rules``, ``transport`` and ``membership``. Suggested reading order:

* ``run``: what every training loop does with an exchange, from the start to the end.
* ``interface``: the methods of an exchange, and the order in which they are called; ``schemes``: the algorithms.
* ``flat`` (many tensors in one buffer) and ``pairwise`` (synchronous gossip), with ``in_flight``, ``mixer``,
  ``flat_mixing``, ``stats`` and, for a GPU, ``staging``; ``gossip`` is its base and that of ``asynchronous``.
* ``outer_state``, ``outer_gossip``, ``rounds`` and ``round_buffers``: outer steps, LocalSGD and DiLoCo.
* ``asynchronous``: gossip in which ranks do not wait for each other.
* ``tensors``, ``models`` (the tensors that ranks share), ``consensus`` (the mean of the replicas) and
  ``consensus_context`` (when a module holds it), with ``modes`` and ``untrained``.
* ``updates``, ``optimizer_copies``, ``overwrites`` and ``refusals``: what exchanges need to know about optimizers.
"""
