"""The manual's recipes and their tuning steps (``docs/choose.md``), for all benchmarks that measure them."""

from functools import partial

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy

_gossip = partial(ElasticGossipStrategy, period=8, delay=3, wire_dtype="int8")
_downpour = partial(DownpourStrategy, n_push=16, n_pull=16, reduction="mean", orthogonalize=True)
_downpour_outer = partial(DownpourStrategy, n_push=8, n_pull=8, wire_dtype="int4")

WITHOUT_MOMENTUM = {
    "gossip-outer": partial(_gossip, outer_momentum=0.8),
    "gossip-outer-orthogonalized": partial(_gossip, outer_momentum=0.8, orthogonalize=2),
    "downpour-outer": partial(_downpour_outer, outer_momentum=0.8),
    "downpour-outer-more": partial(_downpour_outer, outer_momentum=0.65),
}
"""Gossip's recipe and its optional second step, and Downpour's for two workers and for more.

The optimizer's momentum, or Adam's β₁, must be 0.
"""

SGD_LR, ADAM_LR = 2.0, 0.5
"""The learning rate of that optimizer, as a multiple of the one that the script had with a momentum of 0.9."""

LINES = {
    **WITHOUT_MOMENTUM,
    "gossip-within": partial(ElasticGossipStrategy, period=4, orthogonalize=True),
    "gossip-between": partial(_gossip, orthogonalize=True),
    "downpour-within": _downpour,
    "downpour-between": partial(_downpour, wire_dtype="int4"),
    "downpour-plain": partial(_downpour, wire_dtype="int4", orthogonalize=False),
}
"""All strategies. Those for use within a node and between nodes keep the script's optimizer."""
