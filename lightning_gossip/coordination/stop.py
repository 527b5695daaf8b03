"""The stop message: why a run ends early, and which exception this raises."""

import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NoReturn

POLL = 0.2
"""Seconds between two reads of the stop message, and the longest time for which a waiting thread does not check it."""

RECEIVED = "it received"
"""How the cause begins if a rank stops or leaves because of a signal."""


@dataclass(frozen=True)
class Stop:
    """The reason why a run ends early.

    Attributes:
        kind: ``"error"``, ``"SIGTERM"`` or ``"SIGINT"``; ``"lost"`` if only this rank ends, because the others have
            declared it lost and continue: it may join them again. ``"external"`` raises the same exception as
            ``"error"``, for a cause outside the training script.
        rank: the rank that wrote it; -1 if none could (the store is gone).
        step: the step of that rank's exchange.
        cause: the cause, in words.
        lost: the rank whose loss was the cause; -1 for any other cause.
    """

    kind: str
    rank: int
    step: int
    cause: str
    lost: int = -1

    @property
    def is_external(self) -> bool:
        """Whether the cause is a signal or a lost process, and not an exception on the rank that wrote it."""
        return self.kind != "error" or self.rank < 0 or self.lost >= 0

    @property
    def origin(self) -> tuple[int, str]:
        """The rank at which the end began, or -1, and what has happened to it in a few words."""
        if self.lost >= 0:
            return self.lost, "was lost"
        if self.kind == "lost":
            return -1, ""
        if self.kind in ("SIGTERM", "SIGINT"):
            return self.rank, f"has received {self.kind}"
        return self.rank, "has failed" if self.kind == "error" else "has stopped the run"

    def __str__(self) -> str:
        return self.cause if self.rank < 0 else f"rank {self.rank} stopped at step {self.step}: {self.cause}"


class RunStopped(RuntimeError):
    """Another rank stopped; ``stop`` has its number, its step and the cause."""

    def __init__(self, stop: Stop) -> None:
        super().__init__(str(stop))
        self.stop = stop


class DeclaredLost(RunStopped):
    """The other ranks have declared this rank lost, and continue without it."""


def raise_stop(stop: Stop) -> NoReturn:
    """Raise the exception for ``stop`` in a plain script, as if the error or signal had occurred in this process."""
    if stop.kind == "lost":
        raise DeclaredLost(stop)
    if stop.kind == "SIGINT":
        raise KeyboardInterrupt(str(stop))
    if stop.kind == "SIGTERM":
        raise SystemExit(143)
    raise RunStopped(stop)


def growing_pauses(longest: float) -> Iterator[float]:
    """Yield the seconds between the looks of one wait, up to ``longest``."""
    # where long pauses are allowed, requests are expensive and an immediate answer is unlikely
    pause = 0.0001 if longest <= POLL / 4 else POLL / 5
    while True:
        yield pause
        pause = min(1.5 * pause, longest)


class Stoppable:
    """Base class for waits of a rank that end early when the run stops.

    Args:
        clock: returns the current step of this rank, for messages.
        raise_stop: raises the exception for a :class:`Stop` in this script.
    """

    def __init__(self, rank: int, clock: Callable[[], int], raise_stop: Callable[[Stop], NoReturn]) -> None:
        self.rank = rank
        self.stopped: Stop | None = None
        self._clock = clock
        self._raise_stop = raise_stop
        self._closing = threading.Event()

    def stop_locally(self, kind: str, cause: str) -> None:
        """Make this rank's next :meth:`check` raise, without a request to the store; for signal handlers."""
        if self.stopped is None:
            self.stopped = Stop(kind, self.rank, self._clock(), cause)

    def check(self) -> None:
        """Raise if some rank stopped.

        Raises:
            RunStopped: for an error; ``SystemExit`` and ``KeyboardInterrupt`` for signals (see ``raise_stop``).
        """
        if self.stopped is not None:
            self._raise_stop(self.stopped)

    def wait(self, event: threading.Event, deadline: float) -> bool:
        """Wait for ``event`` until ``deadline`` (of :func:`time.monotonic`); return whether it was set.

        Raises:
            RunStopped: as :meth:`check`.
        """
        while not event.wait(min(POLL, max(0.0, deadline - time.monotonic()))):
            self.check()
            if time.monotonic() >= deadline:
                return False
        return True

    def wait_briefly(self, changed: threading.Condition, predicate: Callable[[], bool]) -> bool:
        """Wait for ``predicate`` for up to :data:`POLL` seconds, in a way that the watchdog recognizes as a wait."""
        return changed.wait_for(predicate, POLL)

    def poll[T](self, condition: Callable[[], T | None], deadline: float, longest: float = POLL / 10) -> T | None:
        """Call ``condition`` until it returns a value, and return it; None at ``deadline`` (of :func:`time.monotonic`).

        The pause between looks grows to ``longest`` seconds.

        Raises:
            RunStopped: as :meth:`check`.
        """
        return self.poll_with(growing_pauses(longest), condition, deadline)

    def poll_with[T](self, pauses: Iterator[float], condition: Callable[[], T | None], deadline: float) -> T | None:
        """Do what :meth:`poll` does, with the given ``pauses``, which a later call can continue."""
        while (found := condition()) is None:
            self.check()
            if time.monotonic() >= deadline:
                return None
            self._closing.wait(next(pauses))
        return found

    def await_stop(self, seconds: float) -> Stop | None:
        """Return the stop message, after up to ``seconds``: a lost connection is often a consequence of a stop."""
        deadline = time.monotonic() + seconds
        while self.stopped is None and time.monotonic() < deadline:
            self._closing.wait(0.05)
        return self.stopped

    def check_cause(self, lost: int) -> None:
        """Raise as :meth:`check` if some rank stopped for another cause than the loss of the rank ``lost``."""
        stop = self.await_stop(1.0)
        if stop is not None and stop.lost != lost:
            self.check()
