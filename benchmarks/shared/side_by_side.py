"""Compare the step times of several set-ups: short alternating blocks of steps in the same processes.

A node's speed varies by more than the differences to measure, so only blocks that run within seconds of each other
can be compared. In every *round* each :class:`Setup` trains a new copy of the same model for one *block*: some warm-up
steps, the measured steps, and a few more, so that no rank has finished and freed its core while others still measure.
The order within a round is random, but the same on all ranks. A set-up's ratio is computed with its reference in the
same round; one set-up that repeats the reference (A/A) shows the noise.

:func:`run_rank` runs in each rank's process. It needs torchrun's environment (``MASTER_ADDR``, ``MASTER_PORT``,
``RANK``, ``WORLD_SIZE``, ``LOCAL_RANK``, ``LOCAL_WORLD_SIZE``) and works with any launcher: `ranks.py`, torchrun, or
`benchmarks.network`, which makes each rank its own node.
"""

import copy
import ctypes
import gc
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Any

import lightning.pytorch as pl
import numpy as np
import torch
import torch.distributed as dist
from lightning.fabric.plugins.environments import TorchElasticEnvironment
from lightning.pytorch.callbacks import Callback
from lightning.pytorch.strategies import Strategy
from torch.utils.data import DataLoader

from benchmarks.shared.trainer import make_trainer, quieten
from benchmarks.shared.workloads import Batch, Model, SameBatch
from lightning_gossip import ElasticGossipStrategy, GossipStrategy
from lightning_gossip.exchange.asynchronous.exchange import AsynchronousExchange
from lightning_gossip.strategies.base import ReplicaStrategy

Values = dict[str, float]
"""Measurements of one rank in one block; names end in their unit."""


@dataclass(frozen=True)
class Plan:
    """The lengths of a block's parts.

    Attributes:
        steps: measured steps per block; a multiple of every set-up's period.
        warm_up: steps before them.
        cool_down: steps after them, while slower ranks still measure.
        seed: the random seed of the order of set-ups in each round.
        timeout: the time limit of every wait for another rank.
        accelerator: ``"cpu"`` or ``"cuda"``; the device is synchronized before and after the measured steps.
        backend: that of the default process group.
        options: further arguments of each Trainer.
    """

    steps: int = 16
    warm_up: int = 4
    cool_down: int = 2
    seed: int = 0
    timeout: timedelta = timedelta(minutes=1)
    accelerator: str = "cpu"
    backend: str = "gloo"
    options: Mapping[str, Any] = field(default_factory=dict)

    @property
    def total(self) -> int:
        """Number of steps in a block."""
        return self.warm_up + self.steps + self.cool_down

    def whole(self, period: int) -> Plan:
        """Return a plan with at least as many steps, rounded up to complete periods, after two periods to warm up.

        So equally many exchanges begin and end in the measured steps, even if applied late, and links are open before.
        """
        if self.warm_up >= 2 * period and self.steps % period == 0:
            return self
        return replace(self, steps=-(-self.steps // period) * period, warm_up=max(self.warm_up, 2 * period))

    def order(self, round_: int, setups: int) -> list[int]:
        """Return the order of the set-ups in a round."""
        return np.random.default_rng([self.seed, round_]).permutation(setups).tolist()


class Meter:
    """Measures something besides the step time; one object serves all blocks of a process."""

    def prepare(self) -> None:
        """Prepare for a block; called before any of its objects are created."""

    def start(self, trainer: pl.Trainer | None) -> None:
        """Called before a block's first step; ``trainer`` is None in a plain loop."""

    def begin(self) -> None:
        """Called before the first counted step."""

    def end(self) -> None:
        """Called after the last counted step; other ranks may still be at theirs, so this has to be quick."""

    def read(self, steps: int) -> Values:
        """Called after the last step of the block: return what was measured over the ``steps`` counted steps."""
        return {}


@dataclass
class Block:
    """A running block; the training loop calls :meth:`start` once, and :meth:`tick` after each step."""

    plan: Plan
    round: int
    meters: Sequence[Meter]
    values: Values = field(default_factory=dict)
    _done: int = 0
    _clocks: tuple[float, float, float] = (0.0, 0.0, 0.0)

    def start(self, trainer: pl.Trainer | None = None) -> None:
        """Begin the warm-up."""
        for meter in self.meters:
            meter.start(trainer)

    def tick(self) -> None:
        """Record the end of a step."""
        self._done += 1
        if self.plan.accelerator == "cuda" and self._done in (self.plan.warm_up, self.plan.warm_up + self.plan.steps):
            torch.cuda.synchronize()
        if self._done == self.plan.warm_up:
            dist.barrier()
            for meter in self.meters:
                meter.begin()
            self._clocks = _clocks()
        elif self._done == self.plan.warm_up + self.plan.steps:
            wall, process, thread = (now - then for now, then in zip(_clocks(), self._clocks, strict=True))
            for meter in self.meters:
                meter.end()
            per_step = 1e3 / self.plan.steps
            self.values |= {
                "step_ms": wall * per_step,
                "cpu_ms": process * per_step,
                "helper_cpu_ms": (process - thread) * per_step,
            }
        elif self._done == self.plan.total:
            for meter in self.meters:
                self.values |= meter.read(self.plan.steps)


def _clocks() -> tuple[float, float, float]:
    """Return seconds: wall clock, CPU time of this process with all its threads, CPU time of this thread."""
    return time.perf_counter(), time.process_time(), time.thread_time()


class Setup(ABC):
    """One way to train.

    Args:
        name: the name of the set-up.
        reference: name of the set-up that its step time is compared with.
    """

    def __init__(self, name: str, reference: str = "none") -> None:
        self.name = name
        self.reference = reference

    def plan(self, plan: Plan) -> Plan:
        """Return the plan for this set-up's blocks, given the common ``plan``."""
        return plan

    @abstractmethod
    def train(self, model: Model, data: Iterable[Batch], block: Block) -> None:
        """Train ``model`` for ``block.plan.total`` steps."""


class LightningSetup(Setup):
    """A ``Trainer.fit``.

    Args:
        name, reference: see :class:`Setup`.
        strategy: makes one, given the round's number as a seed, so that rounds have different exchanges.
        callbacks: types of callbacks that are part of the set-up.
        whole: period for :meth:`Plan.whole`; None for blocks as planned.
    """

    def __init__(
        self,
        name: str,
        strategy: Callable[[int], Strategy],
        reference: str = "none",
        callbacks: Sequence[type[Callback]] = (),
        whole: int | None = None,
    ) -> None:
        super().__init__(name, reference)
        self.strategy = strategy
        self.callbacks = callbacks
        self.whole = whole

    def plan(self, plan: Plan) -> Plan:
        """See :meth:`Setup.plan`."""
        return plan if self.whole is None else plan.whole(self.whole)

    def train(self, model: Model, data: Iterable[Batch], block: Block) -> None:
        """See :meth:`Setup.train`."""
        make_trainer(
            **{"accelerator": block.plan.accelerator, **block.plan.options},
            devices=int(os.environ["LOCAL_WORLD_SIZE"]),
            num_nodes=dist.get_world_size() // int(os.environ["LOCAL_WORLD_SIZE"]),
            strategy=self.strategy(block.round),
            plugins=[TorchElasticEnvironment()],
            max_steps=block.plan.total,
            callbacks=[*(callback() for callback in self.callbacks), _Ticker(block)],
        ).fit(model, DataLoader(data, batch_size=None))  # type: ignore[arg-type]


class _Ticker(Callback):
    def __init__(self, block: Block) -> None:
        self.block = block

    def on_train_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        if isinstance(trainer.strategy, (ElasticGossipStrategy, GossipStrategy)):
            make_links(trainer.strategy)
        self.block.start(trainer)

    def on_train_batch_end(self, *args: Any) -> None:
        self.block.tick()


def make_links(strategy: ReplicaStrategy) -> None:
    """Exchange until all pairs of ranks that ever exchange have done so, to open links and buffers before measuring.

    It ends at a multiple of the period, and with equal replicas, as it began.
    """
    exchange, schedule, size = strategy.exchange, strategy.scheme.schedule, strategy.world_size
    if exchange is None:
        raise RuntimeError("`make_links` must be called within `fit`")
    if isinstance(exchange, AsynchronousExchange):
        _make_links_at_own_pace(exchange, schedule.period)
        return
    exchanged = np.eye(size, dtype=bool)
    quiet = 0  # successive rounds without a new pair: on a ring, not all ranks exchange
    while exchange.step % schedule.period or not (exchanged.all() or quiet > 50 * size):
        exchange.begin_step()
        exchange.end_step()
        if schedule.is_round(exchange.step):
            choices = schedule.choices(exchange.step, size)
            chose, pairs = np.flatnonzero(choices >= 0), exchanged.sum()
            exchanged[chose, choices[chose]] = exchanged[choices[chose], chose] = True
            quiet = 0 if exchanged.sum() > pairs else quiet + 1


def _make_links_at_own_pace(exchange: AsynchronousExchange, period: int, seconds: float = 3.0) -> None:
    """Exchange for some seconds, in which every rank sends many requests to every other."""
    end = time.monotonic() + seconds
    while time.monotonic() < end or exchange.step % period:
        exchange.begin_step()
        time.sleep(0.002 / period)
        exchange.end_step()
    exchange.pause()
    dist.barrier()


Report = Callable[[str, int, Values], None]
"""Called on rank 0 after each block: name of the set-up, number of the round, means over the ranks."""


def run_rank(
    setups: Sequence[Setup],
    model: Model,
    batch: Batch,
    rounds: Iterable[int],
    report: Report,
    plan: Plan = Plan(),
    meters: Sequence[Meter] = (),
    seconds: float = float("inf"),
) -> None:
    """Run all rounds on this rank; called on all ranks with the same arguments.

    Args:
        setups: what to compare.
        model: each block trains a copy of it.
        batch: this rank's data.
        rounds: their numbers.
        report: see :data:`Report`; a step's time is the mean over the ranks that have finished, ``step_max_ms`` is the
            slowest one's.
        plan: the lengths of a block's parts.
        meters: additional measurements.
        seconds: after which no further round begins, by rank 0's clock.
    """
    began = time.monotonic()
    quieten()
    torch.set_num_threads(1)
    gc.freeze()  # keeps the garbage collector from checking imported modules before every block
    dist.init_process_group(plan.backend, timeout=plan.timeout)
    try:
        for round_ in rounds:
            go_on = [time.monotonic() - began < seconds]
            dist.broadcast_object_list(go_on, weights_only=True)
            if not go_on[0]:
                return
            for index in plan.order(round_, len(setups)):
                block = Block(setups[index].plan(plan), round_, meters)
                _release_memory()
                for meter in meters:
                    meter.prepare()
                setups[index].train(copy.deepcopy(model), SameBatch(batch), block)
                values: list[Values] = [{}] * dist.get_world_size()
                dist.all_gather_object(values, block.values)
                # if no rank waits for a slow one, the slow rank may finish later
                if not (through := [of_rank for of_rank in values if of_rank]):
                    raise RuntimeError(f"{setups[index].name!r} trained for less than {block.plan.total} steps")
                if dist.get_rank() == 0:
                    report(setups[index].name, round_, over_ranks(through))
    finally:
        dist.destroy_process_group()


def over_ranks(values: Sequence[Values]) -> Values:
    """Return the means over the ranks that measured something, and the slowest rank's step time."""
    names = dict.fromkeys(name for rank in values for name in rank)
    means = {name: float(np.mean([rank[name] for rank in values if name in rank])) for name in names}
    return means | {"step_max_ms": max(rank["step_ms"] for rank in values)}


def _release_memory() -> None:
    """Release the heap memory of earlier blocks, so that all blocks are alike and their memory can be compared."""
    gc.collect()
    if hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)
