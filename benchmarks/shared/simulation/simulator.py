"""The training loop of simulated nodes."""

import copy
import math
import time
from collections.abc import Callable, Iterable, Sequence

import torch
from torch import nn

from benchmarks.shared.simulation.exchanges import EXCHANGES, Method, Moves
from benchmarks.shared.simulation.nodes import Batch, Node, Replica

_ALIGNMENT = 16
"""Uncompressed parameters start at multiples of this many values, so that they are aligned like separate tensors."""


class Simulator:
    """The nodes of a run.

    Args:
        make_replica: returns a new replica, with the same weights at each call.
        method: how the nodes communicate.

    Attributes:
        rule_seconds: the CPU time of the orthogonalization.
    """

    def __init__(self, make_replica: Callable[[], Replica], method: Method) -> None:
        self.method, self.rule_seconds = method, 0.0
        self.replicas = [make_replica() for _ in range(1 if method.exchange == "ddp" else method.nodes)]
        block_size = _ALIGNMENT if method.codec is None else method.codec.block_size
        self.nodes = [Node(replica.model, block_size) for replica in self.replicas]
        self.exchange = EXCHANGES[method.exchange](method, self.nodes)
        self._pending: dict[int, Moves] = {}

    def train(self, batches: Iterable[Sequence[Batch]]) -> bool:
        """Make a step for each item, which has one batch per node. Stop and return False if the run diverges."""
        step = 0
        for step, of_nodes in enumerate(batches, start=1):
            if not math.isfinite(self._step(step, of_nodes)):
                return False
        for due in sorted(self._pending):
            self._apply(due)
        self.exchange.finish(step)
        return True

    @torch.no_grad()
    def consensus(self) -> nn.Module:
        """Return a new model with the means of the replicas' trained parameters and floating-point buffers."""
        models = [node.model for node in self.nodes]
        consensus = copy.deepcopy(models[0])
        averaged = (
            [*(p for p in model.parameters() if p.requires_grad), *filter(torch.is_floating_point, model.buffers())]
            for model in (consensus, *models)
        )
        for mean, *tensors in zip(*averaged, strict=True):
            mean.copy_(sum(tensors) / len(tensors))
        return consensus

    def _step(self, step: int, batches: Sequence[Batch]) -> float:
        if self.method.exchange == "ddp":
            inputs, labels = zip(*batches, strict=True)
            batches = [(torch.cat(inputs), torch.cat(labels))]
        if self.method.overlap:
            self._post(step)
        scale = self.method.scale_at(step)
        is_default = self.method.rise is not None
        loss = sum(
            replica.step(batch, scale, is_default) for replica, batch in zip(self.replicas, batches, strict=True)
        )
        if not self.method.overlap:
            self._post(step)
        self._apply(step)
        return loss

    def _post(self, step: int) -> None:
        rule = self.method.orthogonalization
        if rule is not None and step % rule.interval == 0:
            began = time.process_time()
            for node in self.nodes:
                node.orthogonalize(rule, step)
            self.rule_seconds += time.process_time() - began
        self._pending[step + self.method.delay] = self.exchange.post(step)

    def _apply(self, step: int) -> None:
        for node, move in self._pending.pop(step, {}).items():
            node.move(move)
