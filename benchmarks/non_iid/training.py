"""One run on forked ranks, with the package's classes for custom loops or with torch's DDP."""

from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist
from common.data_shards import dirichlet_shards, random_shards
from common.tensor_data import Labelled
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR

from benchmarks.shared.ranks import run_ranks
from benchmarks.shared.recommended import LINES, SGD_LR
from lightning_gossip import DiLoCo, Gossip, LocalSGD

BATCH_SIZE, LR, MOMENTUM, HIDDEN = 32, 0.2, 0.9, 64
OUTER = {"outer_lr": 1.0, "outer_momentum": 0.5, "outer_warmup": 0}
_recipe = partial(
    Gossip, period=8, peers="exponential", outer_momentum=LINES["gossip-outer"].keywords["outer_momentum"]
)

SETUPS: dict[str, partial[Any] | None] = {
    "ddp": None,
    "alone": None,
    "local-sgd": partial(LocalSGD, period=8),
    "local-sgd+outer": partial(DiLoCo, period=8, delay=0, fragments=1, wire_dtype=None, **OUTER),
    "ring": partial(Gossip, period=8, peers="ring"),
    "ring+outer": partial(Gossip, period=8, peers="ring", **OUTER),
    "exponential": partial(Gossip, period=8, peers="exponential"),
    "exponential+outer": partial(Gossip, period=8, peers="exponential", **OUTER),
    "exponential-2-int8": partial(Gossip, period=2, peers="exponential", wire_dtype="int8"),
    "local-sgd-2-int4": partial(LocalSGD, period=2, wire_dtype="int4"),
    "exponential+orthogonalize": partial(Gossip, period=8, peers="exponential", orthogonalize=True),
    "exponential+recipe": _recipe,
    "exponential+recipe+gain2": partial(_recipe, orthogonalize=2),
    "local-sgd+orthogonalize": partial(LocalSGD, period=8, orthogonalize=True),
}


@dataclass(frozen=True, kw_only=True)
class Case:
    """The settings of a run. ``split`` is ``"iid"``, or the concentration of the Dirichlet distribution."""

    setup: str
    split: str
    seed: int
    ranks: int
    steps: int
    real: bool = False


def train(case: Case, train_set: Labelled, test_set: Labelled) -> dict[str, float | None]:
    """Return test accuracies in percent, and the megabytes that a rank has sent in its steps."""
    torch.optim.SGD([torch.zeros(1)])  # imports much of torch, which each fork would otherwise repeat
    job = partial(_rank, case, train_set, test_set)
    # rank 0's store would listen on all interfaces
    ranks = run_ranks(case.ranks, job, 3600, own_store=True, variables={"GLOO_SOCKET_IFNAME": "lo"})
    return {
        "consensus": ranks[0]["consensus"],
        "worst": min(rank["replica"] for rank in ranks),
        "best": max(rank["replica"] for rank in ranks),
        "megabytes": fmean(rank["bytes"] for rank in ranks) / 1e6,
    }


def _rank(case: Case, train_set: Labelled, test_set: Labelled) -> dict[str, Any]:
    model = make_model(case, train_set)
    optimizer, scheduler = make_optimizer(case, list(model.parameters()))
    dist.init_process_group("gloo", timeout=timedelta(minutes=10))
    with ExitStack() as closing:
        closing.callback(dist.destroy_process_group)
        make = SETUPS[case.setup]
        replicas = None if make is None else closing.enter_context(make(model))
        forward = nn.parallel.DistributedDataParallel(model) if case.setup == "ddp" else model
        for batch in batches_of(dist.get_rank(), case, train_set.labels):
            inputs, labels = train_set.part(batch)
            with nullcontext() if replicas is None else replicas.step():
                optimizer.zero_grad()
                nn.functional.cross_entropy(forward(inputs), labels).backward()
                optimizer.step()
            scheduler.step()
        result: dict[str, Any] = {"replica": accuracy(model, test_set), "consensus": None, "bytes": 0}
        if replicas is not None:
            replicas.adopt_consensus()
            result |= {"consensus": accuracy(model, test_set), "bytes": replicas.stats.bytes_sent}
        elif case.setup == "ddp":
            per_step = 2 * (case.ranks - 1) / case.ranks * sum(p.nbytes for p in model.parameters())
            result |= {"consensus": result["replica"], "bytes": case.steps * per_step}
        dist.barrier()
    return result


def make_model(case: Case, data: Labelled) -> nn.Module:
    torch.manual_seed(case.seed)
    return nn.Sequential(nn.Linear(data.inputs.shape[1], HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, 10))


def make_optimizer(case: Case, weights: list[Any]) -> tuple[torch.optim.SGD, OneCycleLR]:
    if "+recipe" in case.setup:
        optimizer = torch.optim.SGD(weights, SGD_LR * LR, fused=True)
    else:
        optimizer = torch.optim.SGD(weights, LR, MOMENTUM, nesterov=True, fused=True)
    return optimizer, OneCycleLR(optimizer, optimizer.defaults["lr"], case.steps, pct_start=0.1, cycle_momentum=False)


def batches_of(rank: int, case: Case, labels: torch.Tensor) -> torch.Tensor:
    if case.split == "iid":
        shard = random_shards(len(labels), case.ranks, case.seed)[rank]
    else:
        shard = dirichlet_shards(labels, case.ranks, case.seed, float(case.split))[rank]
    generator, needed = torch.Generator().manual_seed(case.seed * case.ranks + rank), case.steps * BATCH_SIZE
    epochs = [shard[torch.randperm(len(shard), generator=generator)] for _ in range(0, needed, len(shard))]
    return torch.cat(epochs)[:needed].view(case.steps, BATCH_SIZE)


@torch.no_grad()
def accuracy(model: nn.Module, data: Labelled) -> float:
    return 100 * (model(data.inputs).argmax(1) == data.labels).double().mean().item()
