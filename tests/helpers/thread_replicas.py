"""Custom training loops whose ranks are threads, on a quadratic loss whose minimum changes with rank and step."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from copy import deepcopy
from datetime import timedelta
from unittest.mock import patch

import numpy as np
import torch
from torch import nn
from torch.distributed import HashStore

from helpers.waiting import LIMIT
from lightning_gossip.membership import start

LR, SHAPE = 0.3, (3, 4)


def target(rank, step):
    return rank + np.random.default_rng([rank, step]).normal(size=SHAPE)


def updates(weights, step):
    """Return what SGD adds to the weights of all ranks in a step."""
    return np.stack([LR * (target(rank, step) - weight) for rank, weight in enumerate(weights)])


class Loop:
    def __init__(self, kind, rank, **options):
        self.rank = rank
        self.model = nn.ParameterDict({"weight": torch.zeros(SHAPE, dtype=torch.float64)})
        self.optimizer = torch.optim.SGD(self.model.parameters(), LR)
        limit = timedelta(seconds=LIMIT)
        self.replicas = kind(self.model, rank=rank, min_replicas=1, timeout=limit, lost_after=limit, **options)

    @property
    def values(self):
        return self.model.weight.detach().numpy().copy()

    def train(self, steps):
        for _ in range(steps):
            with self.replicas.step():
                self.model.weight.grad = torch.tensor(self.values - target(self.rank, self.replicas.steps))
                self.optimizer.step()
        return self.values


def run_loops(world_size, body, kind, nodes=None, **options):
    """Return the result of ``body`` for the :class:`Loop` of each rank; ``nodes`` has a letter for each rank's node."""
    store = HashStore()
    here = threading.local()

    def run(rank):
        here.rank = rank
        # as in processes, each rank has its own objects: networkx fills caches in a graph that is only read
        loop = Loop(kind, rank, world_size=world_size, store=store, **deepcopy(options))
        with loop.replicas:
            return body(loop)

    on_nodes = patch.object(start, "own_node", lambda: nodes[here.rank]) if nodes else nullcontext()
    with on_nodes, ThreadPoolExecutor(world_size) as pool:
        return list(pool.map(run, range(world_size), timeout=LIMIT))
