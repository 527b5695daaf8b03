"""Meters for :mod:`.side_by_side`: they wrap the package's functions to measure a step's time, bytes and memory."""

from __future__ import annotations

import functools
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
from lightning.pytorch.loops.optimization.automatic import _AutomaticOptimization

from benchmarks.shared.side_by_side import Meter, Values
from lightning_gossip import ElasticGossipStrategy, GossipStrategy
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.replica.snapshots.flat import FlatBuffer

MB = 1e6


class PartsMeter(Meter):
    """Time of the training thread in the parts of an exchange, and in everything that our strategy adds.

    ========== ==================================================================================================
    snapshot   copying the parameters
    post       passing the snapshot to the transport
    wait       waiting for data from peers, and until peers have received this rank's earlier data
    mix        applying it
    python     the rest of the strategy's work around Lightning's own step: schedule, step counter, stop messages
    idle_us    everything that the strategy adds to a step without an exchange: the median of such steps
    ========== ==================================================================================================

    All values except the last are in ms per step. The meter wraps methods of the package: about 1 µs a call.
    """

    def __init__(self) -> None:
        self._spent: dict[str, float] = defaultdict(float)
        self._added: list[float] = []  # added by our strategy per step
        self._busy: list[bool] = []
        self._exchange: PairwiseExchange | None = None
        for owner, method in (
            (FlatBuffer, "pack"),
            (PairwiseExchange, "_post"),
            (PairwiseExchange, "_receive"),
            (PairwiseExchange, "_take"),
            (PairwiseExchange, "_apply"),
            (_AutomaticOptimization, "run"),
        ):
            setattr(owner, method, self._timed(getattr(owner, method), method))

    def _timed(self, function: Callable[..., Any], name: str) -> Callable[..., Any]:
        @functools.wraps(function)
        def timed(*args: Any, **kwargs: Any) -> Any:
            start = time.perf_counter()
            try:
                return function(*args, **kwargs)
            finally:
                self._spent[name] += time.perf_counter() - start

        return timed

    def start(self, trainer: pl.Trainer | None) -> None:
        """Wrap the methods that our strategy added to this trainer."""
        self._exchange = None
        if trainer is None or not isinstance(trainer.strategy, (ElasticGossipStrategy, GossipStrategy)):
            return
        exchange = trainer.strategy.exchange
        if exchange is None:
            raise RuntimeError("an exchange is measured within `fit`")
        if not isinstance(exchange, PairwiseExchange):
            return  # asynchronous, partly on threads: a step does not have these parts
        self._exchange = exchange
        exchange.transport.send_buffer = self._timed(exchange.transport.send_buffer, "buffer")  # type: ignore[method-assign]
        loop = trainer.fit_loop.epoch_loop
        loop._broadcast_sigterm_tensor = self._timed(loop._broadcast_sigterm_tensor, "check")  # type: ignore[method-assign]
        run = loop.automatic_optimization.run
        spent = self._spent

        def step(*args: Any, **kwargs: Any) -> Any:
            lightnings, check, exchanges = spent["run"], spent["check"], _in_exchanges(spent)
            spent["check"] = 0.0
            start = time.perf_counter()
            result = run(*args, **kwargs)
            self._added.append(time.perf_counter() - start - (spent["run"] - lightnings) + check)
            self._busy.append(_in_exchanges(spent) > exchanges)
            return result

        loop.automatic_optimization.run = step  # type: ignore[method-assign]

    def begin(self) -> None:
        """See :meth:`Meter.begin`."""
        self._spent.clear()
        self._added.clear()
        self._busy.clear()
        self._bytes = self._exchange.stats.bytes_sent if self._exchange is not None else 0

    def end(self) -> None:
        """See :meth:`Meter.end`."""
        self._seen = dict(self._spent)
        self._counted = list(zip(self._added, self._busy, strict=True))
        if self._exchange is not None:
            self._bytes = self._exchange.stats.bytes_sent - self._bytes

    def read(self, steps: int) -> Values:
        """See :meth:`Meter.read`."""
        if self._exchange is None:
            return {}
        seen = defaultdict(float, self._seen)
        parts = {
            "snapshot_ms": seen["pack"],
            "post_ms": seen["_post"] - seen["pack"] - seen["buffer"],
            "wait_ms": seen["_receive"] + seen["buffer"],
            "mix_ms": seen["_apply"],
            "python_ms": sum(added for added, _ in self._counted) - _in_exchanges(seen),
        }
        values = {name: 1e3 * seconds / steps for name, seconds in parts.items()}
        idle = [added for added, busy in self._counted if not busy]
        values |= {"idle_us": 1e6 * float(np.median(idle))} if idle else {}
        return values | {"payload_mb": self._bytes / steps / MB}


class MemoryMeter(Meter):
    """Peak memory of this process in a block, minus its memory before the block.

    It counts resident pages at their peak; shared memory is divided among the processes that share it.
    """

    def prepare(self) -> None:
        """See :meth:`Meter.prepare`."""
        self._before = _kilobytes("/proc/self/status", "VmRSS")

    def begin(self) -> None:
        """Reset the peak: only the counted steps and those after them matter."""
        Path("/proc/self/clear_refs").write_text("5")

    def read(self, steps: int) -> Values:
        """See :meth:`Meter.read`."""
        peak, shared = (_kilobytes("/proc/self/status", name) for name in ("VmHWM", "RssShmem"))
        own_share = _kilobytes("/proc/self/smaps_rollup", "Pss_Shmem")
        return {"peak_mb": (peak - shared + own_share - self._before) * 1024 / MB}


def peak_gb() -> float:
    """Return the peak of this process's memory since the last call."""
    peak = _kilobytes("/proc/self/status", "VmHWM")
    Path("/proc/self/clear_refs").write_text("5")
    return peak * 1024 / 1e9


def _kilobytes(file: str, name: str) -> int:
    lines = Path(file).read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


class InterfaceMeter(Meter):
    """Bytes sent by all network interfaces, divided by the number of ranks on this host.

    Args:
        ranks: the number of ranks on this host.
        loopback: whether to count what ranks on this host send each other.
    """

    def __init__(self, ranks: int, loopback: bool = True) -> None:
        self.ranks, self.loopback = ranks, loopback

    def begin(self) -> None:
        """See :meth:`Meter.begin`."""
        self._bytes = _sent(self.loopback)

    def end(self) -> None:
        """See :meth:`Meter.end`."""
        self._bytes = _sent(self.loopback) - self._bytes

    def read(self, steps: int) -> Values:
        """See :meth:`Meter.read`."""
        return {"network_mb": self._bytes / steps / self.ranks / MB}


class PeakMeter(Meter):
    """The highest number of bytes that this host's network interfaces sent in a short time, in the measured steps.

    Args:
        seconds: length of that time.
        every: seconds between two readings of the interfaces' counters, by a separate thread.
    """

    def __init__(self, seconds: float = 0.2, every: float = 0.01) -> None:
        self.seconds, self.every = seconds, every
        self._stop = threading.Event()

    def begin(self) -> None:
        """See :meth:`Meter.begin`."""
        self._looks: list[tuple[float, int]] = [(time.perf_counter(), _sent())]
        self._stop.clear()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def end(self) -> None:
        """See :meth:`Meter.end`."""
        self._stop.set()
        self._thread.join()
        self._looks.append((time.perf_counter(), _sent()))

    def read(self, steps: int) -> Values:
        """See :meth:`Meter.read`."""
        return {"peak_mb_s": peak_rate(self._looks, self.seconds) / MB}

    def _watch(self) -> None:
        while not self._stop.wait(self.every):
            self._looks.append((time.perf_counter(), _sent()))


def peak_rate(looks: Sequence[tuple[float, int]], seconds: float) -> float:
    """Return the highest rate over any time of at least ``seconds`` between two readings; 0 if there is none.

    Args:
        looks: times and counts so far, both ascending.
        seconds: more than 0.
    """
    peak, first = 0.0, 0
    for then, count in looks:
        while first + 1 < len(looks) and looks[first + 1][0] <= then - seconds:
            first += 1
        if looks[first][0] <= then - seconds:
            peak = max(peak, (count - looks[first][1]) / (then - looks[first][0]))
    return peak


def _sent(loopback: bool = True) -> int:
    """Return the bytes that all interfaces have sent, with or without ``lo``."""
    lines = [line.partition(":") for line in Path("/proc/net/dev").read_text().splitlines()[2:]]
    return sum(int(counts.split()[8]) for name, _, counts in lines if loopback or name.strip() != "lo")


def _in_exchanges(seconds: dict[str, float]) -> float:
    return seconds["_post"] + seconds["_take"] + seconds["_apply"]
