"""One run of :mod:`.two_nodes`: a ``fit`` of AlexNet that this process suspends between its turns.

The learning rate is constant, and the first node keeps a moving average of its weights. Like a decay, that removes the
noise of the last steps. Unlike a decay, it needs no length of the run, which would predetermine the result.
"""

import ctypes
import logging
import os
import signal
import tempfile
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Any

import lightning.pytorch as pl
import psutil
import torch
from common.command_line import Nobody
from common.tensor_data import Labelled
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.from_scratch.curves import NO_EXCHANGE, ONE_MODEL, ORTHOGONALIZED_NODE, PLAIN_NODE
from benchmarks.from_scratch.tasks import TASKS, Task
from benchmarks.shared.ddp_hooks import power_sgd
from benchmarks.shared.namespaces import Network
from benchmarks.shared.ranks import Ranks
from benchmarks.shared.recommended import LINES
from benchmarks.shared.trainer import make_trainer
from lightning_gossip import ElasticGossipStrategy, GossipStrategy, NotFinite

TASK = TASKS["alexnet"]
WARMUP_STEPS = 100
AVERAGE_EVERY, AVERAGE_POWER = 4, 8
"""The average takes the weights of every fourth step, with a weight that grows as this power of the step."""

TIMEOUT = timedelta(minutes=15)
"""A rank's waits include the turns of all other runs."""

LINKS = {"loopback": "Loopback", "1000": "1 Gbit/s", "100": "100 Mbit/s"}


@dataclass(frozen=True)
class TimedMethod:
    """A way to train.

    Attributes:
        label: its name in tables and plots.
        strategy: returns its strategy.
        momentum: the momentum of SGD.
        batches: how many of the task's batches a node trains on in one step.
    """

    label: str
    strategy: Callable[[], Any]
    momentum: float = 0.9
    batches: int = 1


_BETWEEN_NODES = {"timeout": TIMEOUT, "shared_memory": False}  # two real nodes share no memory
_INT8 = _BETWEEN_NODES | {"wire_dtype": "int8", "delay": 7}
_INT4 = _BETWEEN_NODES | {"wire_dtype": "int4", "delay": 5}
"""At 100 Mbit/s, a transfer takes 0.21 s or 0.11 s: about ten or six steps of 20 ms."""

_elastic = partial(LINES["gossip-between"], **_BETWEEN_NODES)
_pull = partial(GossipStrategy, variant="pull", **_elastic.keywords)
_outer = partial(LINES["gossip-outer"], **_INT4)
_outer_orthogonalized = partial(LINES["gossip-outer-orthogonalized"], **_INT4)
_downpour = partial(LINES["downpour-between"], timeout=TIMEOUT)
_downpour_outer = partial(LINES["downpour-outer"], load_balancing=True, timeout=TIMEOUT)
"""The server takes about a tenth of the first node's only core, so the second node is the faster one."""
_ddp = partial(DDPStrategy, process_group_backend="gloo", timeout=TIMEOUT, gradient_as_bucket_view=True)
_alone = partial(ElasticGossipStrategy, period=8, overlap=True, timeout=TIMEOUT)
_no_exchange = partial(ElasticGossipStrategy, period=8, peers=Nobody(), **_BETWEEN_NODES)
_alone_outer = partial(_alone, outer_momentum=_outer.keywords["outer_momentum"])
METHODS = {
    "alone": TimedMethod("one node", lambda: "auto"),
    "alone-outer": TimedMethod("one node, outer momentum", _alone_outer, momentum=0.0),
    "alone-orthogonalized": TimedMethod("one node, orthogonalize=True", partial(_alone, orthogonalize=True)),
    "alone-outer-orthogonalized": TimedMethod(
        "one node, outer momentum, orthogonalize=2", partial(_alone_outer, orthogonalize=2), momentum=0.0
    ),
    ONE_MODEL: TimedMethod("one model with both nodes' batches", _alone_outer, momentum=0.0, batches=2),
    NO_EXCHANGE: TimedMethod("two nodes that never exchange", _no_exchange, momentum=0.0),
    "elastic-outer": TimedMethod("gossip, outer momentum", _outer, momentum=0.0),
    "elastic-outer-int8": TimedMethod("gossip, outer momentum, int8", partial(_outer, **_INT8), momentum=0.0),
    "elastic-plain": TimedMethod("gossip", partial(_elastic, orthogonalize=False)),
    "downpour-outer": TimedMethod("Downpour, outer momentum", _downpour_outer, momentum=0.0),
    "downpour-plain": TimedMethod("Downpour", partial(_downpour, orthogonalize=False)),
    "elastic-outer-orthogonalized": TimedMethod(
        "gossip, outer momentum, orthogonalize=2", _outer_orthogonalized, momentum=0.0
    ),
    "elastic": TimedMethod("gossip, orthogonalize=True", _elastic),
    "downpour": TimedMethod("Downpour, orthogonalize=True", _downpour),
    "ddp": TimedMethod("DDP", _ddp),
    "power-sgd": TimedMethod("DDP with PowerSGD, rank 4", partial(power_sgd, 4, start=2, timeout=TIMEOUT)),
    "pull": TimedMethod("gossiping SGD, orthogonalize=True", _pull),
}

ALONE = (*PLAIN_NODE, *ORTHOGONALIZED_NODE, ONE_MODEL)


@dataclass(frozen=True)
class TimedRun:
    """The settings of a run, which identify its rows.

    Attributes:
        method: a key of ``METHODS``.
        link: a key of ``LINKS``; empty for a single node.
        lr: the learning rate of SGD.
        seed: the random seed of the initial weights and the order of the samples.
    """

    method: str
    link: str
    lr: float
    seed: int

    @property
    def nodes(self) -> int:
        """The number of nodes."""
        return 1 if self.method in ALONE else 2


class Classifier(pl.LightningModule):
    """Trains a task's model with SGD, and passes it to ``after_step`` after each step."""

    def __init__(self, task: Task, lr: float, momentum: float, after_step: Callable[[nn.Module], None]) -> None:
        super().__init__()
        self.task = task
        self.network = task.model()
        self.lr = lr
        self.momentum = momentum
        self.after_step = after_step

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.SGD(self.parameters(), self.lr, self.momentum, fused=True)
        warmup = LambdaLR(optimizer, lambda step: min(1.0, (step + 1) / WARMUP_STEPS))
        return [optimizer], [{"scheduler": warmup, "interval": "step"}]

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        return self.task.loss(self.network, *batch)

    def on_train_batch_end(self, *args: Any) -> None:
        self.after_step(self.network)


def keep_freed_memory() -> None:
    """Keep glibc from returning the gradients' memory to the system after each step.

    By default, whether it does depends on the layout of a process's heap, and changes its step time by up to a tenth.
    """
    trim_threshold, mmap_threshold = -1, -3  # from malloc.h
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(trim_threshold, 2**30)
        mallopt(mmap_threshold, 2**25)


class Training:
    """The ranks of a run, which only compute during :meth:`advance`. Create it with :func:`training`.

    Attributes:
        seconds: the time for which they have run, including the start of ``fit``.
    """

    def __init__(self, run: TimedRun, task: Task, method: TimedMethod, ranks: Ranks) -> None:
        self.run, self.seconds = run, 0.0
        self._task, self._method = task, method
        self._ranks = ranks
        self._average = task.model().eval().requires_grad_(False).share_memory()
        self._steps = torch.zeros(run.nodes, dtype=torch.int64).share_memory_()
        self._not_finite = torch.tensor(False).share_memory_()

    @property
    def batches(self) -> int:
        """The batches that all nodes together have trained on."""
        return self._method.batches * int(self._steps.sum())

    @property
    def has_diverged(self) -> bool:
        """Whether a replica has NaN or infinite weights."""
        # `isfinite` compares each element with itself, which can fail while a rank writes it. A sum reads it once.
        return bool(self._not_finite) or not next(self._average.parameters()).sum().isfinite()

    def start(self, data: Labelled, folder: str) -> None:
        """Fork the ranks."""
        began = time.monotonic()
        for rank in range(self.run.nodes):
            self._ranks.start(rank, partial(self._fit, rank, data, folder))
        self._signal(signal.SIGSTOP)
        self.seconds += time.monotonic() - began

    def advance(self, batches: float, seconds: float) -> None:
        """Train until the run has reached either total, or has diverged.

        Raises:
            RuntimeError: if a rank failed.
        """
        self._signal(signal.SIGCONT)
        began = time.monotonic() - self.seconds
        while self.batches < batches and time.monotonic() - began < seconds and not self.has_diverged:
            for rank, code in enumerate(self._ranks.exit_codes()):
                if code is not None and not self.has_diverged:
                    raise RuntimeError(f"rank {rank} of {self.run} ended with exit code {code}")
            time.sleep(0.1 if batches - self.batches > 4 else 0.003)  # each look takes time from a rank
        self._signal(signal.SIGSTOP)
        self.seconds = time.monotonic() - began

    def accuracy(self, data: Labelled) -> float:
        """Return the accuracy of the first node's moving average."""
        with ThreadPoolExecutor(2) as pool:  # torch's own threads would not survive the next fork
            logits = torch.cat(list(pool.map(self._average, data[0].split(125))))
        return (logits.argmax(1) == data.labels).double().mean().item()

    def _signal(self, number: int) -> None:
        for process in self._ranks.descendants():
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def _fit(self, rank: int, data: Labelled, folder: str) -> None:
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[rank % len(cores)]})  # Downpour's server inherits the core of the first node
        torch.set_flush_denormal(True)
        keep_freed_memory()
        warnings.simplefilter("ignore")
        logging.disable(logging.INFO)
        pl.seed_everything(self.run.seed, verbose=False)
        trainer = make_trainer(
            strategy=self._method.strategy(),
            devices=1,
            num_nodes=self.run.nodes,
            max_epochs=-1,
            use_distributed_sampler=True,
            default_root_dir=folder,
        )
        module = Classifier(self._task, self.run.lr, self._method.momentum, partial(self._after_step, rank))
        batch_size = self._method.batches * self._task.batch_size
        try:
            trainer.fit(module, DataLoader(TensorDataset(*data), batch_size, shuffle=True))
        except NotFinite:  # a result of tuning, as a NaN is under DDP
            self._not_finite.fill_(True)

    @torch.no_grad()
    def _after_step(self, rank: int, network: nn.Module) -> None:
        taken, remainder = divmod(int(self._steps[rank]), AVERAGE_EVERY)
        if rank == 0 and remainder == 0:
            for average, parameter in zip(self._average.parameters(), network.parameters(), strict=True):
                average.lerp_(parameter, (AVERAGE_POWER + 1) / (taken + AVERAGE_POWER + 1))
        self._steps[rank] += 1


@contextmanager
def training(run: TimedRun, data: Labelled, task: Task = TASK) -> Iterator[Training]:
    """Start a run, in network namespaces if its link is limited, and end it afterwards.

    Raises:
        NetworkUnavailable: if namespaces cannot be created.
    """
    torch.set_num_threads(1)
    with ExitStack() as stack:
        folder, network = stack.enter_context(tempfile.TemporaryDirectory()), None
        if run.link.isdigit():
            network = stack.enter_context(Network(2))
            network.set_rate(float(run.link))
        ranks = stack.enter_context(Ranks(run.nodes, run.nodes, network, {"TORCHELASTIC_RUN_ID": "two-nodes"}))
        started = Training(run, task, METHODS[run.method], ranks)
        started.start(data, folder)
        yield started
