"""The simulated runs of the benchmark: their settings, optimizers and batches."""

import copy
import math
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR

from benchmarks.from_scratch.tasks import Task
from benchmarks.shared.simulation import Method, Orthogonalization, Replica, Simulator
from lightning_gossip.arguments import check_choice, check_integer, check_number
from lightning_gossip.compression.select import codec_for
from lightning_gossip.compression.sparse_sign import SparseSign
from lightning_gossip.rules import orthogonal
from lightning_gossip.rules.outer import OuterStep

METHODS = ("ddp", "local-sgd", "diloco", "gossip", "muon", "downpour", "downpour-sum")
MUON_LR = 5e-3
"""Muon's learning rate on tasks that use SGD. On the others, it shares that of AdamW."""

LR_WARMUP = 0.05
"""The fraction of a run in which the learning rate rises. It then follows a cosine to zero."""


@dataclass(frozen=True, kw_only=True)
class Case:
    """The settings of a run, which identify its row in the results.

    Attributes:
        task: a key of ``TASKS``.
        method: one of ``METHODS``. A single node is ``"ddp"`` with ``nodes=1``. ``"muon"`` is LocalSGD with
            ``torch.optim.Muon`` as the optimizer of the hidden matrices. ``"downpour"`` has ``reduction="mean"``.
        nodes: the number of nodes.
        period: steps between two exchanges, or Downpour's ``n_push`` and ``n_pull``; not used by DDP.
        signs: the group size of sparse sign compression, for LocalSGD; 0 sends 4 bits per weight.
        lr: the learning rate, as a multiple of the task's.
        gain: η of the orthogonalization; 0 turns it off.
        warmup: steps over which the orthogonalization is blended in.
        interval: steps between two orthogonalizations.
        matrices: ``"all"`` are orthogonalized, or only the ``"hidden"`` ones, without the input and output layers.
        work: the number of batches, as a multiple of the task's.
        seed: the random seed of the initial weights, the order of the samples and the topology.
    """

    task: str
    method: str = "local-sgd"
    nodes: int = 4
    period: int = 16
    signs: int = 0
    lr: float = 1.0
    gain: float = 0.0
    warmup: int = orthogonal.WARMUP
    interval: int = orthogonal.INTERVAL
    matrices: str = "all"
    work: float = 1.0
    seed: int = 0

    def __post_init__(self) -> None:
        check_choice("method", self.method, METHODS)
        check_choice("matrices", self.matrices, ("all", "hidden"))
        check_integer("signs", self.signs, low=0, high=63 if self.method == "local-sgd" else 0)
        for name in ("nodes", "period", "interval"):
            check_integer(name, getattr(self, name), low=1)
        for name in ("lr", "gain", "warmup", "work", "seed"):
            check_number(name, getattr(self, name), low=0)

    def as_method(self) -> Method:
        """Return the simulator's settings. Only rounds are compressed, and DiLoCo has a momentum of 0.9."""
        has_rounds = self.method in ("local-sgd", "diloco", "muon")
        codec = SparseSign(self.signs) if self.signs else codec_for("int4")
        matrices = nn.Module.parameters if self.matrices == "all" else hidden_matrices
        return Method(
            exchange="rounds" if has_rounds else self.method,
            nodes=self.nodes,
            period=self.period,
            overlap=not self.method.startswith("downpour"),
            codec=codec if has_rounds else None,
            outer=OuterStep(0.7, 0.9, warmup=300) if self.method == "diloco" else OuterStep(),
            seed=self.seed,
            orthogonalization=Orthogonalization(self.gain, self.warmup, self.interval, matrices) if self.gain else None,
        )


def hidden_matrices(model: nn.Module) -> list[nn.Parameter]:
    """Return the weight matrices except those of the embeddings, the first layer and the last layer."""
    layers = [layer for layer in model.modules() if isinstance(layer, nn.Linear | nn.Conv2d | nn.Embedding)]
    return [layer.weight for layer in layers[1:-1] if not isinstance(layer, nn.Embedding)]


def lr_schedule(step: int, steps: int) -> float:
    """Return the learning rate of a step, counted from 1, as a fraction of the peak."""
    return min(step / (LR_WARMUP * steps), 0.5 + 0.5 * math.cos(math.pi * (step - 1) / steps))


def with_muon(model: nn.Module, task: Task) -> list[Optimizer]:
    """Return the task's optimizer without the hidden matrices, and Muon for those."""
    views = {p: p.detach().flatten(1) for p in hidden_matrices(model)}  # Muon accepts only two dimensions

    def update_views(*_: object) -> None:
        for p, view in views.items():
            view.data, view.grad = p.data.flatten(1), p.grad.flatten(1)

    others = task.optimizer([p for p in model.parameters() if p not in views], lr=task.lr)
    lr = task.lr if isinstance(others, torch.optim.AdamW) else MUON_LR
    muon = torch.optim.Muon(list(views.values()), lr, weight_decay=0.01, adjust_lr_fn="match_rms_adamw")
    muon.register_step_pre_hook(update_views)
    return [others, muon]


class Simulation:
    """A case on a task. A ``method`` replaces the case's way to communicate.

    Attributes:
        batches: the indices of the samples, by step and node.
    """

    def __init__(self, task: Task, case: Case, data_dir: Path | None = None, method: Method | None = None) -> None:
        self.task, self.case = task, case
        self.train_set, self.held_out = task.data(data_dir)
        self.steps = max(1, round(task.batches * case.work / case.nodes))
        torch.manual_seed(case.seed)
        model = task.model()
        self.simulator = Simulator(lambda: self._replica(copy.deepcopy(model)), method or case.as_method())
        needed, samples = self.steps * case.nodes * task.batch_size, len(self.train_set.labels)
        order = torch.cat([torch.randperm(samples) for _ in range(math.ceil(needed / samples))])
        self.batches = order[:needed].view(self.steps, case.nodes, -1)

    def run(self) -> dict[str, float]:
        """Train, and return the results. A run that diverges stops early, with a loss of NaN."""
        began = time.process_time()
        is_finite = self.simulator.train(list(map(self.train_set.part, of_nodes)) for of_nodes in self.batches)
        seconds = time.process_time() - began
        return {
            "steps": self.steps,
            "loss": self.consensus_loss() if is_finite else math.nan,
            "megabytes": self.simulator.exchange.bytes_sent / 1e6,
            "cpu_seconds": seconds,
            "rule_cpu_seconds": self.simulator.rule_seconds,
        }

    def lr_factor(self, step: int) -> float:
        """Return the learning rate of a step, counted from 1, as a multiple of the task's."""
        return self.case.lr * lr_schedule(step, self.steps) if self.task.has_schedule else self.case.lr

    def consensus_loss(self) -> float:
        """Return the held-out loss of the mean of the replicas."""
        return self.task.held_out_loss(self.simulator.consensus(), self.held_out)

    def _replica(self, model: nn.Module) -> Replica:
        task, uses_muon = self.task, self.case.method == "muon"
        optimizers = with_muon(model, task) if uses_muon else [task.optimizer(model.parameters(), lr=task.lr)]
        schedulers = [LambdaLR(optimizer, lambda done: self.lr_factor(done + 1)) for optimizer in optimizers]
        return Replica(model, lambda batch: task.loss(model, *batch), schedulers, task.clip)
