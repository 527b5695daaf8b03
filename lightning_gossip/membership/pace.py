"""Times the steps of a rank that waits for others in its exchanges, to find :mod:`~..coordination.stragglers`.

A rank's own time is what remains without those waits. The time from a barrier to the end of the batch is left out too,
because validations and checkpoints begin with one. So is that from an epoch's end, and from a copy of rank 0's buffers.
A step without an exchange costs no call.
"""

import time
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.stragglers import Stragglers

_LEAST_SECONDS = 0.01
"""The smallest difference in a step that is named. Rank 0's progress bar and loggers cause smaller ones."""


class Timed(Protocol):
    """An exchange, with its number of steps, and with the ``wait_seconds`` of the last one in its ``stats``."""

    step: int
    stats: Any


class Pace:
    """One rank's clock.

    Attributes:
        due: the time (of :func:`time.monotonic`) from which :meth:`after_batch` has work, even without a wait.
    """

    def __init__(self, exchange: Timed, coordinator: Callable[[], Coordinator], replica_size: int) -> None:
        self.exchange = exchange
        self.due = 0.0
        self._stragglers = Stragglers(coordinator, replica_size, advice)
        self._seconds = 0.0
        self._steps = 0  # those of these seconds; a barrier advances the exchange's counter too
        self._first_step = 0  # since the clock runs
        self._since: float | None = None  # None while the clock is stopped
        self._counted_step = -1  # the last one whose wait was subtracted

    def stop(self) -> None:
        """Stop the clock until the end of the batch."""
        if self._since is not None:
            self._seconds += time.monotonic() - self._since
            self._steps += self.exchange.step - self._first_step
            self._since = None
            if self.exchange.step != self._counted_step:
                self._seconds -= self.exchange.stats.wait_seconds
        self._counted_step = self.exchange.step
        self.due = 0.0

    def after_batch(self) -> None:
        """Count the time since the last call, and go on."""
        self.stop()
        self._stragglers.note(self._steps, self._seconds)
        self._first_step = self.exchange.step
        self._since = time.monotonic()
        self.due = self._stragglers.due


def advice(seconds: Mapping[int, float]) -> str:
    """Return a warning for the ``seconds`` of each rank's steps; empty if they hardly differ."""
    slowest = max(seconds, key=seconds.__getitem__)
    fastest = min(seconds, key=seconds.__getitem__)
    if seconds[slowest] - seconds[fastest] < _LEAST_SECONDS:
        return ""
    return (
        f"Rank {slowest} is a straggler, for which the others wait: its steps take {1e3 * seconds[slowest]:,.0f} ms,"
        f" and those of rank {fastest} take {1e3 * seconds[fastest]:,.0f} ms. Check its hardware and its DataLoader."
        " If it is simply slower, use `load_balancing=True` with `asynchronous=True` or `period='auto'`."
    )
