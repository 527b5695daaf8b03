"""The manual's recipes and their tuning steps (``docs/choose.md``), for all benchmarks that measure them."""

from functools import partial

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy

_gossip = partial(ElasticGossipStrategy, period=8, delay=3, wire_dtype="int8")
_downpour = partial(DownpourStrategy, n_push=16, n_pull=16, reduction="mean", orthogonalize=True)

WITHOUT_MOMENTUM = {
    "gossip-outer": partial(_gossip, outer_momentum=0.8),
    "gossip-outer-orthogonalized": partial(_gossip, outer_momentum=0.8, orthogonalize=2),
}
"""Gossip's recipe and its optional second step. The optimizer's momentum, or Adam's β₁, must be 0."""

SGD_LR, ADAM_LR = 2.0, 0.5
"""The learning rate of that optimizer, as a multiple of the one that the script had with a momentum of 0.9."""

LINES = {
    **WITHOUT_MOMENTUM,
    "gossip-within": partial(ElasticGossipStrategy, period=4, orthogonalize=True),
    "gossip-between": partial(_gossip, orthogonalize=True),
    "downpour-within": _downpour,
    "downpour-between": partial(_downpour, wire_dtype="int4"),
}
"""All strategies. Those for use within a node and between nodes keep the script's optimizer."""
