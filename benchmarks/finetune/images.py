"""A network of timm, pretrained on ImageNet, that learns CIFAR-10."""

from __future__ import annotations

import argparse
import copy
from pathlib import Path

import timm
import torch
from image_data import ImageData
from models import crop_and_flip
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, interpolate

from benchmarks.finetune.tasks import FineTuning
from benchmarks.shared.replicas import Batch

BATCH = 16
"""Images per update."""
SIZE = 48
"""Width and height to which images are enlarged."""
MEASURED = 1000
"""Test images: the same for all trainings."""


class Images(FineTuning):
    """Trains all weights on random crops and flips. BatchNorm uses the statistics of each batch, also in the test.

    Args:
        model: its name.
        data_dir: folder with CIFAR-10; None downloads it.
    """

    def __init__(self, model: str, data_dir: Path | None) -> None:
        data = ImageData(argparse.Namespace(data_dir=data_dir, validate_on="test"), "cifar10")
        data.prepare_data()
        train, _, test = data.load()
        super().__init__(train, BATCH)
        self._test = test.part(torch.randperm(len(test.labels), generator=torch.Generator().manual_seed(0))[:MEASURED])
        self._model = timm.create_model(model, pretrained=True)
        mean, std = (torch.tensor(self._model.pretrained_cfg[name]).view(3, 1, 1) for name in ("mean", "std"))
        self._mean, self._std = mean, std

    def network(self) -> nn.Module:
        """See :meth:`FineTuning.network`."""
        model = copy.deepcopy(self._model)
        model.reset_classifier(10)
        return model

    def loss(self, network: nn.Module, batch: Batch) -> Tensor:
        """See :meth:`FineTuning.loss`."""
        return cross_entropy(network(self._scaled(crop_and_flip(batch[0]))), batch[1])

    def measure(self, network: nn.Module) -> dict[str, float | None]:
        """See :meth:`Task.measure`."""
        logits = torch.cat([network(self._scaled(some)) for some in self._test.inputs.split(100)])
        accuracy = (logits.argmax(dim=1) == self._test.labels).float().mean()
        return {"loss": float(cross_entropy(logits, self._test.labels)), "accuracy": float(accuracy)}

    def _scaled(self, images: Tensor) -> Tensor:
        return interpolate((images / 255 - self._mean) / self._std, size=SIZE, mode="bilinear")
