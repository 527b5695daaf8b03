"""What the replicas learn: text with the GPT of the examples, or images with their AlexNet."""

from __future__ import annotations

import argparse
from abc import abstractmethod
from collections.abc import Iterator
from types import SimpleNamespace

import torch
from cifar10 import alexnet
from common.data_shards import make_sampler
from common.image_data import ImageData
from common.language_model import SIZES, LanguageModel, cosine
from common.models import crop_and_flip
from common.tensor_data import TensorLoader
from common.text_data import WindowLoader
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.shared.simulation import Batch, Replica
from benchmarks.text.schemes import chosen
from benchmarks.text.simulated import Run, Task, endless
from benchmarks.text.training import WINDOWS, Setting, make_weights, measured_windows, summed_loss


class Compared(Task):
    """A task with the usual settings of its runs.

    Args:
        args: the options ``model``, ``data_dir``, ``after`` and ``out``; data and weights that are missing are made.
    """

    optimizer: str
    """Name of the replicas' usual optimizer."""
    after: int
    """Usual number of updates with DDP before the run; 0 if only random weights are supported."""
    final_lr: float
    """Usual learning rate at the end, relative to the highest."""

    @abstractmethod
    def __init__(self, args: argparse.Namespace) -> None: ...


class Text(Compared):
    """The data, the weights at the start and the held-out text of ``python -m benchmarks.text``."""

    optimizer = "adamw"
    after = 600
    final_lr = 0.1

    def __init__(self, args: argparse.Namespace) -> None:
        setting = Setting(args.model, 600, 64, 64, 0, after=args.after)
        make_weights(setting, args.out)
        self._data = setting.data()
        self._data.setup("fit")

    def setting(self, run: Run) -> Setting:
        """Return the options of the same training in ``benchmarks.text``."""
        return Setting(run.model, run.steps, 64, 64, run.seed, run.after)

    def replica(self, run: Run) -> Replica:
        """See :meth:`Task.replica`."""
        torch.manual_seed(run.seed)
        model = LanguageModel(SIZES[run.model], run.lr, run.momentum, final=run.final_lr)
        if run.after:
            weights = self.setting(run).before.weights(chosen("ddp", run.model, after=0))
            model.network.load_state_dict(torch.load(weights))
        model._trainer = SimpleNamespace(estimated_stepping_batches=run.steps)
        configured = model.configure_optimizers()
        schedules = [configured["lr_scheduler"]["scheduler"]]
        if run.optimizer == "muon":
            matrices = [p for p in model.network.blocks.parameters() if p.dim() == 2]
            for group in configured["optimizer"].param_groups:
                group["params"] = [p for p in group["params"] if all(p is not matrix for matrix in matrices)]
            muon = torch.optim.Muon(
                matrices, run.lr, weight_decay=0.1, momentum=run.momentum, adjust_lr_fn="match_rms_adamw"
            )
            schedules.append(LambdaLR(muon, schedules[0].lr_lambdas[0]))
        return Replica(model.network, model._loss, schedules)

    def batches(self, run: Run, rank: int) -> Iterator[Batch]:
        """See :meth:`Task.batches`."""
        setting, data = self.setting(run), self._data
        sampler = make_sampler("contiguous", data.split.train, rank, run.ranks, setting.data().args.seed)
        loader = WindowLoader(data.data, data.split.train, data.context, setting.batch // run.ranks, sampler)
        return endless(loader, sampler)

    def measure(self, network: nn.Module) -> dict[str, float | None]:
        """See :meth:`Task.measure`."""
        return {"loss": summed_loss(network, measured_windows(self._data)) / WINDOWS, "accuracy": None}


class Images(Compared):
    """CIFAR-10 with random crops and flips; the weights at the start are random."""

    optimizer = "sgd"
    after = 0
    final_lr = 0.0
    batch = 64
    """Images per update, over all replicas."""

    def __init__(self, args: argparse.Namespace) -> None:
        data = ImageData(argparse.Namespace(data_dir=args.data_dir, validate_on="test"), "cifar10")
        data.prepare_data()
        self._sets = data.load()

    def replica(self, run: Run) -> Replica:
        """See :meth:`Task.replica`."""
        torch.manual_seed(run.seed)
        network = alexnet()
        optimizer = torch.optim.SGD(network.parameters(), run.lr, run.momentum, nesterov=run.momentum > 0, fused=True)
        schedule = LambdaLR(optimizer, lambda step: cosine(step / run.steps, run.final_lr))
        return Replica(network, lambda batch: cross_entropy(network(crop_and_flip(batch[0])), batch[1]), [schedule])

    def batches(self, run: Run, rank: int) -> Iterator[Batch]:
        """See :meth:`Task.batches`."""
        train = self._sets.train
        sampler = make_sampler("fixed", train.labels, rank, run.ranks, run.seed)
        return endless(TensorLoader(train, self.batch // run.ranks, sampler), sampler)

    def measure(self, network: nn.Module) -> dict[str, float | None]:
        """See :meth:`Task.measure`."""
        inputs, labels = self._sets.test
        logits = torch.cat([network(some) for some in inputs.split(500)])
        accuracy = (logits.argmax(dim=1) == labels).float().mean()
        return {"loss": float(cross_entropy(logits, labels)), "accuracy": float(accuracy)}


TASKS: dict[str, type[Compared]] = {"nano": Text, "micro": Text, "alexnet": Images}
"""The tasks by the name of their model."""
