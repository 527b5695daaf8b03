"""The lines that ``docs/choose.md`` recommends for training from scratch, for all benchmarks that measure them."""

from __future__ import annotations

from functools import partial

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy

_downpour = partial(DownpourStrategy, n_push=16, n_pull=16, reduction="mean", orthogonalize=True)
LINES = {
    "gossip-within": partial(ElasticGossipStrategy, period=4, overlap=False, orthogonalize=True),
    "gossip-between": partial(ElasticGossipStrategy, period=8, delay=3, wire_dtype="int8", orthogonalize=True),
    "downpour-within": _downpour,
    "downpour-between": partial(_downpour, wire_dtype="int4"),
}
"""The strategies within a node and between nodes."""
