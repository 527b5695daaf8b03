"""Ranks in threads, their optimizer's progress on a noisy gradient beside DDP's, and the default factor by hand."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial

import torch
from torch import nn
from torch.distributed import HashStore

from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT
from lightning_gossip import Gossip, LocalSGD

RANKS = 4
SHAPE = 32, 32
SETTLING, MEASURED = 110, 90
"""The steps before the measurement, in which the factor rises, and those within it."""
SIGNAL = 0.02
"""The mean of each element's gradient, beside noise of size 1."""


def in_threads(body, ranks=RANKS, kind=Gossip, **options):
    options = {"world_size": ranks, "store": HashStore(), "timeout": TIMEOUT, "lost_after": LOST_AFTER} | options
    create = partial(kind, **{"min_replicas": ranks} | options)
    with ThreadPoolExecutor(ranks) as pool:
        return list(pool.map(lambda rank: body(rank, partial(create, rank=rank)), range(ranks), timeout=LIMIT))


class RisingAdamW(torch.optim.AdamW):
    """The steps of a replica's AdamW by hand, with a factor that rises to ``scale`` over 100 steps."""

    def __init__(self, parameters, lr, weight_decay, scale):
        super().__init__(parameters, lr, weight_decay=weight_decay)
        self.scale, self.done = scale, 0

    def step(self):
        factor, own = 1 + (self.scale - 1) * min(self.done, 100) / 100, self.defaults
        [group] = self.param_groups
        group.update(lr=own["lr"] * factor, eps=own["eps"] * factor, weight_decay=own["weight_decay"] / factor)
        self.done += 1
        super().step()


def relative_to_ddp(make_optimizer, lr=1e-4, **options):
    """Return how far the replicas follow the signal, and how much their weights decay, each divided by DDP's.

    Two matrices get the same gradients. The second has twice the weight decay, so their difference is its effect.
    """
    generator = torch.Generator().manual_seed(0)
    start, direction = torch.randn(2, *SHAPE, generator=generator).sign()
    noise = torch.randn(SETTLING + MEASURED, RANKS, *SHAPE, generator=generator)
    gradients = SIGNAL * direction + noise - noise[SETTLING:].mean(0)  # the noise cancels over the measured steps

    def moves(own_gradients, create=None):
        module = nn.ParameterList([start.clone(), start.clone()])
        groups = [{"params": [p], "weight_decay": SIGNAL * count} for count, p in enumerate(module, start=1)]
        optimizer = make_optimizer(groups, lr=lr)
        getattr(optimizer, "train", lambda: None)()  # schedule-free optimizers need it
        weights = []
        with create(module) if create else nullcontext() as replicas:
            for part in own_gradients.split(SETTLING):
                for gradient in part:
                    with replicas.step() if create else nullcontext():
                        for p in module:
                            p.grad = gradient.clone()
                        optimizer.step()
                weights.append(torch.stack(list(module)).detach())
        first, second = weights[0] - weights[1]
        return torch.stack([(first * direction).mean(), ((second - first) * start).mean()])

    of_ddp = moves(gradients.mean(1))
    of_ranks = in_threads(lambda rank, create: moves(gradients[:, rank], create), kind=LocalSGD, period=10, **options)
    return (torch.stack(of_ranks).mean(0) / of_ddp).tolist()
