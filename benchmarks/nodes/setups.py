"""The compared strategies, and the nodes that they train on. Only the package's public names are used."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, override

import lightning.pytorch as pl
import torch
from lightning.fabric.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.strategies import DDPStrategy, Strategy
from torch import nn

from benchmarks.shared.ddp_hooks import post_local_sgd
from benchmarks.shared.namespaces import Network
from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.trainer import make_trainer
from benchmarks.shared.workloads import Batch, Model
from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, LocalSGDStrategy

TIMEOUT = timedelta(minutes=5)
TIME_LIMIT = 3600.0
_WIDTH = 512


@dataclass(frozen=True)
class Scheme:
    """A strategy, given a seed for its partners, and the steps from one of its exchanges to the next."""

    strategy: Callable[[int], Strategy]
    period: int = 1


SCHEMES = {
    "none": Scheme(lambda seed: ElasticGossipStrategy(period=10**6)),
    "ddp": Scheme(lambda seed: DDPStrategy(process_group_backend="gloo", timeout=TIMEOUT)),
    "post-local-sgd": Scheme(lambda seed: post_local_sgd(period=8, start=0, timeout=TIMEOUT), period=8),
    "gossip": Scheme(lambda seed: ElasticGossipStrategy(seed=seed)),
    "gossip-matching": Scheme(lambda seed: ElasticGossipStrategy(peers="matching", seed=seed)),
    "local-sgd": Scheme(lambda seed: LocalSGDStrategy(), period=8),
    "diloco": Scheme(lambda seed: DiLoCoStrategy(), period=15),
    "downpour": Scheme(lambda seed: DownpourStrategy(load_balancing=False), period=5),
}
"""``none`` never exchanges. Downpour has fixed data shards, so that all ranks reach the same steps."""


def network() -> nn.Module:
    """Return a perceptron of 2.1 MB."""
    return nn.Sequential(nn.Linear(_WIDTH, _WIDTH), nn.Tanh(), nn.Linear(_WIDTH, _WIDTH))


def random_batch() -> Batch:
    """Return one sample for :func:`network`."""
    return torch.randn(1, _WIDTH), torch.randint(_WIDTH, (1,))


def model_bytes(model: Model) -> int:
    """Return the size of the parameters."""
    return sum(parameter.nbytes for parameter in model.parameters())


def sizes_of(layout: str) -> list[int]:
    """Return the number of ranks of each node in a layout such as ``4+2``.

    Raises:
        ValueError: if the layout does not name at least two nodes.
    """
    parts = layout.split("+")
    if len(parts) < 2 or not all(part.isdecimal() and int(part) for part in parts):
        raise ValueError(f"a layout lists the ranks of two or more nodes, as in 4+4 or 4+2+2, got {layout!r}")
    return list(map(int, parts))


def on_nodes[T](sizes: Sequence[int], job: Callable[[], T], megabits: float = 0) -> list[T]:
    """Run ``job`` on all ranks of nodes that share no memory, and whose links have ``megabits``; 0 for no limit."""
    variables = {"GROUP_WORLD_SIZE": str(len(sizes))}
    with Network(len(sizes)) as links:
        links.set_rate(megabits)
        return run_ranks(sum(sizes), job, TIME_LIMIT, nodes=sizes, network=links, variables=variables, isolated=True)


class _UnequalNodes(TorchElasticEnvironment):
    """Lets Lightning's DDP train on nodes of different sizes."""

    @override
    def validate_settings(self, num_devices: int, num_nodes: int) -> None:
        pass


def trainer_of(name: str, seed: int = 0, **options: Any) -> pl.Trainer:
    """Return the Trainer of a rank in :func:`on_nodes`, with one of :data:`SCHEMES`."""
    strategy = SCHEMES[name].strategy(seed)
    environment = _UnequalNodes() if name in ("ddp", "post-local-sgd") else TorchElasticEnvironment()
    devices, nodes = int(os.environ["LOCAL_WORLD_SIZE"]), int(os.environ["GROUP_WORLD_SIZE"])
    return make_trainer(strategy=strategy, plugins=[environment], devices=devices, num_nodes=nodes, **options)
