"""What the runs of pretrained models have in common: their data, optimizer and learning rate."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator

import torch
from common.data_shards import make_sampler
from common.language_model import cosine
from common.tensor_data import Labelled, TensorLoader
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.shared.replicas import Batch, Replica, Task, endless
from benchmarks.shared.rounds import Run

WARMUP = 0.05
"""Part of the updates in which the learning rate rises."""


class FineTuning(Task):
    """Trains with AdamW, without weight decay.

    Args:
        train: the training set.
        batch: samples per update, over all replicas.
    """

    def __init__(self, train: Labelled, batch: int) -> None:
        self._train, self._batch = train, batch

    @abstractmethod
    def network(self) -> nn.Module:
        """Return a copy of the pretrained network; new weights are random."""

    @abstractmethod
    def loss(self, network: nn.Module, batch: Batch) -> Tensor:
        """Return the mean loss of a training batch."""

    def replica(self, run: Run) -> Replica:
        """See :meth:`Task.replica`."""
        torch.manual_seed(run.seed)
        network = self.network()
        trained = [parameter for parameter in network.parameters() if parameter.requires_grad]
        optimizer = torch.optim.AdamW(trained, run.lr, betas=(run.momentum, 0.95), weight_decay=0.0, fused=True)
        warm = max(1, round(WARMUP * run.steps))

        def factor(step: int) -> float:
            return (step + 1) / warm if step < warm else cosine((step - warm) / (run.steps - warm), run.final_lr)

        return Replica(network, lambda batch: self.loss(network, batch), [optimizer], [LambdaLR(optimizer, factor)])

    def batches(self, run: Run, rank: int) -> Iterator[Batch]:
        """See :meth:`Task.batches`."""
        sampler = make_sampler("fixed", self._train.labels, rank, run.ranks, run.seed)
        return endless(TensorLoader(self._train, self._batch // run.ranks, sampler), sampler)
