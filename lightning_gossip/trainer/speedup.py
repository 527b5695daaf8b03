"""The summary at the end of a multi-node ``fit``: its speedup over the fastest node alone.

Early in the run, the first rank warns if a slow rank holds up the others, or if one node would be faster.

A node's own speed is its samples over the time in its steps, without the time for exchanges.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.distributed import DistNetworkError
from torch.utils._pytree import tree_leaves

from lightning_gossip.coordination.stop import POLL
from lightning_gossip.exchange.interface import Scheme
from lightning_gossip.exchange.run import Run
from lightning_gossip.exchange.stats import STALLED_AFTER
from lightning_gossip.host.helper_thread import in_thread
from lightning_gossip.trainer.internals import hooks
from lightning_gossip.trainer.internals.names import pl, rank_zero_info
from lightning_gossip.trainer.timing import KINDS, STEPS, WAITING
from lightning_gossip.transport.gpu import Stopwatch

log = logging.getLogger(__name__)


FIRST_ROUNDS, FIRST_SECONDS = 3, 10.0
"""The comparison with one node covers at least this many exchanges and seconds, after the first exchange."""

WARM_BATCHES, STEP_SECONDS = 4, 2.0
"""The comparison of ranks leaves out so many batches, and covers three times as many, and at least these seconds."""

Sheet = Mapping[str, float]
"""Of one rank: ``node``, ``samples``, ``batches``, its seconds by kind, and ``round_trips`` with their seconds."""


def samples_in(batch: Any) -> int:
    """Return the first dimension of the first tensor in a batch; 1 if it has none."""
    leaves = tree_leaves(dict(batch) if isinstance(batch, Mapping) else batch)
    return next((leaf.size(0) for leaf in leaves if isinstance(leaf, Tensor) and leaf.dim()), 1)


def metrics_of(sheets: Sequence[Sheet], kinds: Sequence[str] = KINDS) -> dict[str, float]:
    """Return shares, times and speeds by name. The speed of the run counts the time of the given ``kinds``."""
    samples: defaultdict[int, float] = defaultdict(float)
    speeds: defaultdict[int, float] = defaultdict(float)
    for sheet in sheets:
        samples[int(sheet["node"])] += sheet["samples"]
        speeds[int(sheet["node"])] += sheet["samples"] / max(sheet[STEPS], 1e-9)
    total = sum(samples.values())
    fastest = max(speeds, key=lambda node: speeds[node])
    speed = total / max(sum(sheet[kind] for kind in kinds) for sheet in sheets)
    farthest = max(sheets, key=lambda sheet: sheet["seconds_round_trips"])
    there = next(sheet for sheet in sheets if sheet["node"] == fastest)
    return (
        {f"share_of_machine_{node}": samples[node] / total for node in sorted(samples)}
        | {f"seconds_{kind}": there[kind] for kind in KINDS}
        | {name: farthest[name] for name in ("round_trips", "seconds_round_trips")}
        | {"fastest_machine": fastest, "samples_per_second": speed, "samples_per_second_alone": speeds[fastest]}
        | {"speedup": speed / speeds[fastest]}
    )


def with_misses(metrics: dict[str, float], sheets: Sequence[Sheet]) -> dict[str, float]:
    """Add the skipped exchanges, if any, and remove the speedup if a replica has stopped exchanging."""
    if skipped := max(sheet["skipped"] for sheet in sheets):
        metrics = metrics | {"skipped_exchanges": skipped}
    has_stalled = any(sheet["failed_in_a_row"] >= STALLED_AFTER for sheet in sheets)
    return {name: value for name, value in metrics.items() if not (has_stalled and name == "speedup")}


def summary(metrics: Mapping[str, float]) -> str:
    """Return the lines of the closing summary."""
    prefix, fastest = "share_of_machine_", f"node {metrics['fastest_machine']:.0f}"
    shares = (f"node {name.removeprefix(prefix)} {share:.0%}" for name, share in metrics.items() if prefix in name)
    seconds = (f"{kind} {metrics[f'seconds_{kind}']:,.1f} s" for kind in KINDS)
    speedup = "but no speedup, because replicas had stopped exchanging"
    if "speedup" in metrics:
        alone = f"{metrics['samples_per_second_alone']:,.1f} of {fastest} alone"
        speedup = f"{metrics['speedup']:.2f} times the {alone} (estimated)"
    skipped = metrics.get("skipped_exchanges")
    return (
        f"Samples: {', '.join(shares)}.\nTime on {fastest}: {', '.join(seconds)}."
        f" {metrics['round_trips']:,.0f} round trips at barriers took {metrics['seconds_round_trips']:,.1f} s.\n"
        f"Speed: {metrics['samples_per_second']:,.1f} samples/s, {speedup}."
    ) + (f"\nSkipped exchanges: up to {skipped:,.0f} per rank." if skipped else "")


def remedy(scheme: Scheme) -> str:
    """Return what to try if one node alone is faster."""
    if not scheme.is_adaptive:
        return "Use `LocalSGDStrategy(period='auto', wire_dtype='auto')`, in which no node waits for another."
    narrowest = "auto" if scheme.has_blocking_syncs else "int4"
    if scheme.as_json()["wire_dtype"] != narrowest:
        return f"Set `wire_dtype={narrowest!r}`, turn on load balancing, or train on that node alone."
    return "Turn on load balancing, remove collectives from the steps, or train on that node alone."


class SpeedupMeter:
    """Counts one rank's samples and seconds in a ``fit`` from now on, and compares the run with its fastest node.

    Args:
        advice: returns a warning for the seconds that each replica needs for a batch, by rank; empty for none.
    """

    def __init__(self, trainer: pl.Trainer, run: Run, advice: Callable[[dict[int, float]], str] | None = None) -> None:
        self._trainer = trainer
        self._run = run
        self._node = trainer.node_rank
        self._advice = advice
        self._totals: defaultdict[str, float] = defaultdict(float)
        self._kind = WAITING
        self._since = time.monotonic()
        self._watch = Stopwatch(trainer.strategy.root_device)
        self._step = run.exchange.step
        self._first: dict[str, tuple[float, Sheet]] = {}  # the count and the sheet with which each comparison began
        self._comparisons: dict[str, Future[None]] = {}
        self._counted = 0.0  # seconds of the current step's exchange that were part of a wait
        self._has_ended = threading.Event()
        run.closing.callback(self._has_ended.set)
        run.closing.callback(self._close)

    def count(self, batch: Any) -> None:
        """Count the samples of a training batch, and report them to the exchange."""
        samples = samples_in(batch)
        self._run.exchange.count(samples)
        self._totals["samples"] += samples
        self._totals["batches"] += 1

    @contextmanager
    def timing(self, kind: str) -> Iterator[None]:
        """Count the time of a block. Waits within a validation or a checkpoint are part of these."""
        outer = self._kind
        before = self._exchanged()
        self._switch(outer if kind == WAITING and outer != STEPS else kind)
        try:
            yield
        finally:
            self._switch(outer)
            if outer == STEPS and self._run.exchange.step != self._step:
                self._counted += self._exchanged() - before

    def run_batch(self, batch: Callable[[], None]) -> None:
        """Run a training batch, and move the time of its exchange from steps to waiting."""
        with self.timing(STEPS):
            batch()
        exchange = self._run.exchange
        if exchange.step != self._step:
            self._step, stats = exchange.step, exchange.stats
            seconds = max(0.0, self._exchanged() - self._counted)
            self._counted = 0.0
            self._totals[STEPS] -= seconds
            self._totals[WAITING] += seconds
            if self._advice is not None:
                self._compare_early("ranks", self._totals["batches"] // WARM_BATCHES, STEP_SECONDS)
            if self._trainer.num_nodes > 1:
                self._compare_early("nodes", getattr(stats, "exchanges", getattr(stats, "pushes", 0)), FIRST_SECONDS)

    def _close(self) -> None:
        """Release the device's event, which a forked process must not collect."""
        self._watch = Stopwatch(torch.device("cpu"))

    def report(self) -> None:
        """Print the summary and log the metrics, if there are several nodes; a collective."""
        self._switch(self._kind)
        self._has_ended.set()
        membership = self._run.membership
        for comparison in self._comparisons.values():
            comparison.result(membership.timeout.total_seconds())
        misses = {name: getattr(self._run.exchange.stats, name, 0) for name in ("skipped", "failed_in_a_row")}
        own = self._sheet() | misses
        sheets = membership.gather(own, "the times of all ranks") if self._trainer.num_nodes > 1 else []
        if any(sheet["samples"] for sheet in sheets):
            metrics = with_misses(metrics_of(sheets), sheets)
            rank_zero_info(summary(metrics))
            for logger in self._trainer.loggers:
                logger.log_metrics({f"gain/{k}": v for k, v in metrics.items()}, hooks.logging_step(self._trainer))

    def _exchanged(self) -> float:
        stats = self._run.exchange.stats
        return float(stats.wait_seconds + getattr(stats, "mix_seconds", 0.0))

    def _switch(self, kind: str) -> None:
        """Count the time since the last call, and go on with ``kind``. A GPU's queued steps count as step time."""
        own = self._watch.seconds()
        now = time.monotonic()
        self._totals[self._kind] += own
        self._totals[STEPS] += now - self._since - own
        self._watch = Stopwatch(self._trainer.strategy.root_device)
        self._kind = kind
        self._since = now

    def _sheet(self) -> dict[str, float]:
        coordinator = self._run.membership.coordinator
        trips = {"round_trips": coordinator.round_trips, "seconds_round_trips": coordinator.round_trip_seconds}
        return {"node": self._node} | trips | {name: self._totals[name] for name in ("samples", "batches", *KINDS)}

    def _compare_early(self, what: str, count: float, seconds: float) -> None:
        """Compare the times once ``count`` has grown for ``seconds``; in a thread, so that no step waits for it."""
        if what in self._comparisons or not count:
            return
        now = self._sheet()
        first, before = self._first.setdefault(what, (count, now))
        sheet = {name: now[name] - before[name] for name in now}
        if count >= first + FIRST_ROUNDS and sheet[STEPS] + sheet[WAITING] >= seconds:
            threads = self._run.membership.coordinator.threads
            self._comparisons[what] = in_thread(partial(self._publish, what, sheet), "gain", threads)

    def _publish(self, what: str, sheet: dict[str, float]) -> None:
        """Publish this replica's times. The first member waits for those of all, and warns."""
        membership, rank = self._run.membership, self._run.membership.place.rank
        keys = {each: f"gain/{what}/{each}" for each in membership.members if each % membership.replica_size == 0}
        sheet |= {"node": self._node, "samples": sheet["samples"] * membership.replica_size}
        with suppress(DistNetworkError):  # the coordinator reports a store that is gone
            store = membership.place.connect()
            store.set(f"gain/{what}/{rank}", json.dumps(sheet))
            if rank != membership.members[0]:
                return
            while not store.check(list(keys.values())):
                if self._has_ended.wait(POLL):
                    return
            sheets = map(json.loads, store.multi_get(list(keys.values())))
            if warning := self._warning(what, dict(zip(keys, sheets, strict=True))):
                log.warning("%s", warning)

    def _warning(self, what: str, sheets: Mapping[int, Sheet]) -> str:
        if what == "ranks" and self._advice is not None:
            return self._advice({rank: max(sheet[STEPS], 1e-9) / sheet["batches"] for rank, sheet in sheets.items()})
        metrics = metrics_of(list(sheets.values()), (STEPS, WAITING))
        if metrics["speedup"] >= 1:
            return ""
        return (
            f"Node {metrics['fastest_machine']} alone would be faster: it makes"
            f" {metrics['samples_per_second_alone']:.1f} samples/s in its own steps, and all together"
            f" {metrics['samples_per_second']:.1f}. {remedy(self._run.scheme)}"
        )
