"""The one table of schemes. A test names those that it needs, and adds the arguments on which its numbers depend."""

from typing import Any, NamedTuple

import lightning_gossip

LOOPS = {"ElasticGossip": "Gossip", "Gossip": "Gossip", "LocalSGD": "LocalSGD", "DiLoCo": "DiLoCo"}
"""The class for plain loops, by the kind of a strategy."""


class Scheme(NamedTuple):
    """A kind of strategy with its arguments."""

    kind: str
    arguments: dict[str, Any]

    def strategy(self, **options: Any) -> Any:
        """Return a strategy, which forks its ranks unless ``options`` name another start method."""
        return getattr(lightning_gossip, f"{self.kind}Strategy")(**{"start_method": "fork"} | self.arguments | options)

    def loop(self, module: Any, **options: Any) -> Any:
        """Return the same scheme for a plain loop."""
        return getattr(lightning_gossip, LOOPS[self.kind])(module, **self.arguments | options)


OUTER_STEP = {"outer_lr": 0.5, "outer_momentum": 0.5}
SUM = {"reduction": "sum"}
"""The sum of Downpour's updates does not depend on the order of the pushes, so a test can expect exact numbers."""

SCHEMES = {
    "elastic": Scheme("ElasticGossip", {}),
    "elastic, period": Scheme("ElasticGossip", {"period": 2}),
    "elastic, delay": Scheme("ElasticGossip", {"period": 3, "delay": 2}),
    "elastic, uniform": Scheme("ElasticGossip", {"alpha": 0.3, "peers": "uniform", "probability": 0.7, "seed": 5}),
    "elastic, 16 bits": Scheme("ElasticGossip", {"period": 2, "delay": 1, "wire_dtype": "bfloat16"}),
    "elastic, 4 bits": Scheme("ElasticGossip", {"period": 4, "delay": 3, "wire_dtype": "int4"}),
    "outer step": Scheme("ElasticGossip", {"period": 2, **OUTER_STEP}),
    "outer step, delay": Scheme("ElasticGossip", {"period": 3, "delay": 2, "outer_lr": 0.7, "outer_momentum": 0.9}),
    "asynchronous": Scheme("ElasticGossip", {"asynchronous": True}),
    "pull": Scheme("Gossip", {"variant": "pull"}),
    "pull, period": Scheme("Gossip", {"variant": "pull", "period": 2}),
    "pull, links": Scheme("Gossip", {"variant": "pull", "peers": "uniform", "shared_memory": False}),
    "push": Scheme("Gossip", {"variant": "push"}),
    "push, period": Scheme("Gossip", {"variant": "push", "period": 2}),
    "push, links": Scheme("Gossip", {"variant": "push", "peers": "ring", "shared_memory": False}),
    "local sgd": Scheme("LocalSGD", {"period": 2}),
    "local sgd, every step": Scheme("LocalSGD", {"period": 1}),
    "local sgd, delay": Scheme("LocalSGD", {"period": 3, "delay": 2}),
    "local sgd, auto": Scheme("LocalSGD", {"period": "auto"}),
    "diloco": Scheme("DiLoCo", {"period": 2}),
    "diloco, delay": Scheme("DiLoCo", {"period": 4, "delay": 3}),
    "diloco, fragments": Scheme("DiLoCo", {"period": 4, "fragments": 2, "delay": 1}),
    "diloco, 16 bits": Scheme("DiLoCo", {"period": 4, "delay": 3, "wire_dtype": "bfloat16"}),
    "diloco, unrounded": Scheme("DiLoCo", {"period": 4, "delay": 3, "wire_dtype": None, "outer_warmup": 0}),
    "diloco, auto": Scheme("DiLoCo", {"period": "auto", **OUTER_STEP}),
    "downpour": Scheme("Downpour", SUM | {"n_push": 2, "n_pull": 3}),
    "downpour, every step": Scheme("Downpour", SUM | {"n_push": 1, "n_pull": 1}),
    "downpour, warm-up": Scheme(
        "Downpour", SUM | {"n_push": 2, "n_pull": 1, "warmup_steps": 3, "load_balancing": False}
    ),
    "downpour, two shards": Scheme("Downpour", SUM | {"n_push": 3, "n_pull": 1, "shards": 2, "max_staleness": 2}),
    "downpour, outer step": Scheme("Downpour", {"n_push": 2, "n_pull": 2, **OUTER_STEP}),
    "downpour, adagrad": Scheme(
        "Downpour", SUM | {"n_push": 1, "server_optimizer": {"class_path": "torch.optim.Adagrad"}}
    ),
}

BY_STEPS = {
    "elastic, period": 0.5,
    "pull, period": 0.5,
    "push, period": 0.5,
    "asynchronous": 0.5,
    "outer step": None,
    "local sgd": 0.5,
    "diloco": None,
    "downpour": 1.0,
}
"""A scheme of each kind, and how much of each of two ranks' updates the final model has; None with an outer step."""

BY_THE_CLOCK = ["local sgd, auto", "diloco, auto"]
"""Schemes whose result depends on the clock."""


def strategy_of(name: str, **options: Any) -> Any:
    """Return the strategy of the scheme ``name``."""
    return SCHEMES[name].strategy(**options)
