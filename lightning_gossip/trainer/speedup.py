"""The summary at the end of a multi-node ``fit``: its speedup over the fastest node alone.

Early in the run, the first rank warns if one node would be faster. The same times show a straggler.

A node's own speed is its samples over the time in its steps, without the time for exchanges.
"""

import json
import logging
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.distributed import DistNetworkError
from torch.utils._pytree import tree_leaves

from lightning_gossip.coordination.stop import POLL
from lightning_gossip.coordination.stragglers import Advice, Stragglers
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


@dataclass(frozen=True)
class RankTimes:
    """What one rank has measured.

    Attributes:
        seconds: its time by kind, for each of ``KINDS``.
        skipped, failed_in_a_row: its exchanges that did not take place, in all and since the last one that did.
    """

    node: int
    samples: float
    batches: float
    seconds: dict[str, float]
    skipped: int = 0
    failed_in_a_row: int = 0

    @property
    def step_seconds(self) -> float:
        """The time in its own steps, which is never 0."""
        return max(self.seconds[STEPS], 1e-9)

    def since(self, earlier: RankTimes) -> RankTimes:
        """Return the samples, batches and times that were added after an ``earlier`` measurement."""
        return replace(
            self,
            samples=self.samples - earlier.samples,
            batches=self.batches - earlier.batches,
            seconds={kind: self.seconds[kind] - earlier.seconds[kind] for kind in KINDS},
        )


def samples_in(batch: Any) -> int:
    """Return the first dimension of the first tensor in a batch; 1 if it has none."""
    leaves = tree_leaves(dict(batch) if isinstance(batch, Mapping) else batch)
    return next((leaf.size(0) for leaf in leaves if isinstance(leaf, Tensor) and leaf.dim()), 1)


def metrics_of(ranks: Sequence[RankTimes], kinds: Sequence[str] = KINDS) -> dict[str, float]:
    """Return shares, times and speeds by name. The speed of the run counts the time of the given ``kinds``."""
    samples: defaultdict[int, float] = defaultdict(float)
    speeds: defaultdict[int, float] = defaultdict(float)
    for times in ranks:
        samples[times.node] += times.samples
        speeds[times.node] += times.samples / times.step_seconds
    total = sum(samples.values())
    fastest = max(speeds, key=lambda node: speeds[node])
    speed = total / max(sum(times.seconds[kind] for kind in kinds) for times in ranks)
    on_fastest = next(times for times in ranks if times.node == fastest)
    return {
        **{f"share_of_machine_{node}": samples[node] / total for node in sorted(samples)},
        **{f"seconds_{kind}": on_fastest.seconds[kind] for kind in KINDS},
        "fastest_machine": fastest,
        "samples_per_second": speed,
        "samples_per_second_alone": speeds[fastest],
        "speedup": speed / speeds[fastest],
    }


def with_misses(metrics: dict[str, float], ranks: Sequence[RankTimes]) -> dict[str, float]:
    """Add the skipped exchanges, if any, and remove the speedup if a replica has stopped exchanging."""
    if skipped := max(times.skipped for times in ranks):
        metrics = metrics | {"skipped_exchanges": skipped}
    has_stalled = any(times.failed_in_a_row >= STALLED_AFTER for times in ranks)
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
        f"Samples: {', '.join(shares)}.\nTime on {fastest}: {', '.join(seconds)}.\n"
        f"Speed: {metrics['samples_per_second']:,.1f} samples/s, {speedup}."
    ) + (f"\nSkipped exchanges: up to {skipped:,.0f} per rank." if skipped else "")


def remedy(scheme: Scheme) -> str:
    """Return what to try if one node alone is faster."""
    if not scheme.is_adaptive:
        return "Use `LocalSGDStrategy(period='auto', wire_dtype='auto')`, with load balancing if a node is slower."
    narrowest = "auto" if scheme.has_blocking_syncs else "int4"
    if scheme.as_json()["wire_dtype"] != narrowest:
        return f"Set `wire_dtype={narrowest!r}`, turn on load balancing, or train on that node alone."
    return "Turn on load balancing, remove collectives from the steps, or train on that node alone."


class SpeedupMeter:
    """Counts one rank's samples and seconds in a ``fit`` from now on, and compares the run with its fastest node.

    Args:
        advice: returns a warning for the seconds that each replica needs for a batch, by rank; empty for none.
    """

    def __init__(self, trainer: pl.Trainer, run: Run, advice: Advice | None = None) -> None:
        self._trainer = trainer
        self._run = run
        self._node = trainer.node_rank
        membership = run.membership
        self._stragglers = advice and Stragglers(lambda: membership.coordinator, membership.replica_size, advice)
        self._totals: defaultdict[str, float] = defaultdict(float)
        self._kind = WAITING
        self._since = time.monotonic()
        self._watch = Stopwatch(trainer.strategy.root_device)
        self._step = run.exchange.step
        self._first: tuple[int, RankTimes] | None = None  # the exchanges and the times at the comparison's start
        self._comparison: Future[None] | None = None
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
            if self._stragglers is not None:
                self._stragglers.note(self._totals["batches"], self._totals[STEPS])
            if self._trainer.num_nodes > 1:
                self._compare_early(getattr(stats, "exchanges", getattr(stats, "pushes", 0)))

    def _close(self) -> None:
        """Release the device's event, which a forked process must not collect."""
        self._watch = Stopwatch(torch.device("cpu"))

    def report(self) -> None:
        """Print the summary and log the metrics, if there are several nodes; a collective."""
        self._switch(self._kind)
        self._has_ended.set()
        membership = self._run.membership
        if self._comparison is not None:
            self._comparison.result(membership.timeout.total_seconds())
        if self._trainer.num_nodes == 1:
            return
        gathered = membership.gather(asdict(self._times()), "the times of all ranks")
        ranks = [RankTimes(**fields) for fields in gathered]
        if any(times.samples for times in ranks):
            metrics = with_misses(metrics_of(ranks), ranks)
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

    def _times(self) -> RankTimes:
        stats = self._run.exchange.stats
        return RankTimes(
            node=self._node,
            samples=self._totals["samples"],
            batches=self._totals["batches"],
            seconds={kind: self._totals[kind] for kind in KINDS},
            skipped=getattr(stats, "skipped", 0),
            failed_in_a_row=getattr(stats, "failed_in_a_row", 0),
        )

    def _compare_early(self, exchanges: int) -> None:
        """Compare the nodes after their first ``exchanges``; in a thread, so that no step waits for it."""
        if self._comparison is not None or not exchanges:
            return
        now = self._times()
        self._first = self._first or (exchanges, now)
        first, before = self._first
        times = now.since(before)
        if exchanges >= first + FIRST_ROUNDS and times.seconds[STEPS] + times.seconds[WAITING] >= FIRST_SECONDS:
            threads = self._run.membership.coordinator.threads
            self._comparison = in_thread(partial(self._publish, times), "gain", threads)

    def _publish(self, times: RankTimes) -> None:
        """Publish this replica's times. The first member waits for those of all, and warns."""
        membership, rank = self._run.membership, self._run.membership.place.rank
        keys = [f"gain/nodes/{each}" for each in membership.members if each % membership.replica_size == 0]
        of_replica = replace(times, samples=times.samples * membership.replica_size)
        with suppress(DistNetworkError):  # the coordinator reports a store that is gone
            store = membership.place.connect()
            store.set(f"gain/nodes/{rank}", json.dumps(asdict(of_replica)))
            if rank != membership.members[0]:
                return
            while not store.check(keys):
                if self._has_ended.wait(POLL):
                    return
            replicas = [RankTimes(**json.loads(text)) for text in store.multi_get(keys)]
            if warning := self._warning(replicas):
                log.warning("%s", warning)

    def _warning(self, replicas: Sequence[RankTimes]) -> str:
        metrics = metrics_of(replicas, (STEPS, WAITING))
        if metrics["speedup"] >= 1:
            return ""
        return (
            f"Node {metrics['fastest_machine']} alone would be faster: it makes"
            f" {metrics['samples_per_second_alone']:.1f} samples/s in its own steps, and all together"
            f" {metrics['samples_per_second']:.1f}. {remedy(self._run.scheme)}"
        )
