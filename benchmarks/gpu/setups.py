"""The strategies' defaults and recipes, as the GPU benchmarks run them."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from lightning.pytorch.strategies import Strategy

from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, LocalSGDStrategy


@dataclass(frozen=True)
class Line:
    """A strategy with its arguments.

    Attributes:
        strategy: creates it, with further arguments.
        period: steps from one round to the next.
        delay: steps from the start of a round until it is applied, at least.
    """

    strategy: Callable[..., Strategy]
    period: int = 1
    delay: int = 0


_GOSSIP_RECIPE = partial(ElasticGossipStrategy, period=8, delay=3, wire_dtype="int8", outer_momentum=0.8)
_DOWNPOUR_RECIPE = partial(DownpourStrategy, n_push=8, n_pull=8, wire_dtype="int4", outer_momentum=0.8)

DEFAULTS_AND_RECIPES = {
    "gossip": Line(ElasticGossipStrategy),
    "gossip-recipe": Line(_GOSSIP_RECIPE, period=8, delay=3),
    "local-sgd": Line(LocalSGDStrategy, period=8),
    "diloco": Line(DiLoCoStrategy, period=15),
    "downpour": Line(DownpourStrategy, period=5, delay=1),
    "downpour-recipe": Line(_DOWNPOUR_RECIPE, period=8, delay=1),
}
