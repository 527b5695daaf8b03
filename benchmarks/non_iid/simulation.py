"""The run of :mod:`.training` in one process, with all replicas as rows of one matrix."""

from __future__ import annotations

import torch
from common.tensor_data import Labelled
from torch import Tensor, nn

from benchmarks.non_iid.training import SETUPS, Case, accuracy, batches_of, make_model, make_optimizer
from lightning_gossip.compression.select import codec_for
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule


class Exchanges:
    """The rounds of all replicas. Each tensor has the replicas in its first dimension."""

    def __init__(self, case: Case, weights: list[Tensor]) -> None:
        options, self._ranks, self._weights = SETUPS[case.setup].keywords, case.ranks, weights
        self.period, self._codec = options["period"], codec_for(options.get("wire_dtype"))
        self._schedule = Schedule(options["peers"], period=self.period) if "peers" in options else None
        self._outer = OuterStep(options.get("outer_lr", 1.0), options.get("outer_momentum", 0.0))
        self._starts = [weight.detach().clone() for weight in weights]
        self._velocities = [torch.zeros_like(weight) for weight in weights]
        sizes = [weight[0].numel() for weight in weights]
        payload = 4 * sum(sizes) if self._codec is None else self._codec.payload_bytes(*sizes)
        self.bytes_per_round = payload * (1 if self._schedule else 2 * (case.ranks - 1) / case.ranks)

    @torch.no_grad()
    def run(self, step: int) -> None:
        """Make the round that follows ``step``."""
        for weight, start, velocity in zip(self._weights, self._starts, self._velocities, strict=True):
            gradient = start - weight
            if self._schedule is None:
                gradient.copy_(self._rounded(self._rounded(gradient).mean(0, keepdim=True)))
            self._outer.descend(None, start, None if self._outer.is_plain else velocity, gradient)
            if self._schedule is not None:
                sent = self._rounded(start)
                correction = (sent[self._schedule.choices(step, self._ranks)] - sent) / 2
                start += correction
                velocity -= (1 - self._outer.momentum) / self._outer.lr * correction
            weight.copy_(start)

    def _rounded(self, rows: Tensor) -> Tensor:
        return rows if self._codec is None else torch.stack([self._codec.round_trip(row) for row in rows])


def simulate(case: Case, train_set: Labelled, test_set: Labelled) -> dict[str, float | None]:
    """Return what :func:`.training.train` does. DDP is one replica that trains on the batches of all ranks."""
    model, replicas = make_model(case, train_set), 1 if case.setup == "ddp" else case.ranks
    weights = [torch.stack([p.detach()] * replicas).requires_grad_() for p in model.parameters()]
    optimizer, scheduler = make_optimizer(case, weights)
    exchanges = None if SETUPS[case.setup] is None else Exchanges(case, weights)
    batches = torch.stack([batches_of(rank, case, train_set.labels) for rank in range(case.ranks)], dim=1)
    for step, batch in enumerate(batches, start=1):
        inputs, labels = train_set.part(batch.view(replicas, -1))
        hidden = torch.baddbmm(weights[1][..., None], weights[0], inputs.mT).relu()
        logits = torch.baddbmm(weights[3][..., None], weights[2], hidden)
        optimizer.zero_grad()
        (replicas * nn.functional.cross_entropy(logits, labels)).backward()
        optimizer.step()
        scheduler.step()
        if exchanges is not None and step % exchanges.period == 0:
            exchanges.run(step)
    vectors, scores = torch.cat([weight.detach().flatten(1) for weight in weights], dim=1), []
    for vector in (vectors.mean(0), *vectors):
        nn.utils.vector_to_parameters(vector, model.parameters())
        scores.append(accuracy(model, test_set))
    if exchanges is not None:
        sent = case.steps // exchanges.period * exchanges.bytes_per_round
    else:
        sent = case.steps * 2 * (case.ranks - 1) / case.ranks * vectors[0].nbytes if case.setup == "ddp" else 0
    consensus = None if case.setup == "alone" else scores[0]
    return {"consensus": consensus, "worst": min(scores[1:]), "best": max(scores[1:]), "megabytes": sent / 1e6}
