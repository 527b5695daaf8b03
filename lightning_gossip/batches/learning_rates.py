"""Comparison of the learning rates of ranks that have different batch sizes.

A script that sizes its schedule by ``len(loader)`` gets another schedule on each rank. Schedules cannot be compared in
advance, so each rank averages its learning rates over windows of steps. The first rank to finish a window writes the
average to the run's store, and the others compare theirs with it. A helper thread sends the requests, so no step waits.
"""

import json
import logging
import math
from collections.abc import Callable, Iterable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import takewhile
from numbers import Real

from torch import Tensor
from torch.distributed import Store
from torch.optim import Optimizer

from lightning_gossip.coordination.store.server import set_once
from lightning_gossip.host.helper_thread import in_thread

log = logging.getLogger(__name__)

_LONGEST_WINDOW = 256
"""Windows double from one step up to this length: a mismatch is found early, and a long run sends few requests."""

_LAST_ANSWER = 5.0
"""Seconds that a rank waits for the store when training ends."""


@dataclass
class _Window:
    """The sum of the mean learning rate of ``groups`` parameter groups over the steps from ``first`` to ``last``."""

    first: int
    last: int
    groups: int
    steps: int = 0
    total: float = 0.0

    @property
    def mean(self) -> float:
        return self.total / self.steps

    def continues_with(self, step: int, groups: int) -> bool:
        """Whether ``step`` belongs to this window. The bounds are the same on a rank that joined later."""
        same_block = step // _LONGEST_WINDOW == self.first // _LONGEST_WINDOW
        return same_block and step.bit_length() == self.first.bit_length() and groups == self.groups


class LearningRateCheck:
    """Warns once if this rank trains the same steps as another one with other learning rates.

    Args:
        connect: returns a new connection to the run's store.
        remedy: how a script gets one schedule on all ranks, as a sentence.
    """

    def __init__(self, connect: Callable[[], Store], rank: int, remedy: str) -> None:
        self._connect = connect
        self._rank = rank
        self._remedy = remedy
        self._window: _Window | None = None
        self._requests: dict[Future[bytes], _Window] = {}
        self._rewinds = 0  # the learning-rate finder repeats the first steps with other learning rates
        self._has_warned = False

    def add(self, step: int, optimizers: Iterable[Optimizer]) -> None:
        """Record the learning rates of a step; further calls for the same step are ignored."""
        window = self._window
        if self._has_warned or (window is not None and step == window.last):
            return
        if not (rates := _learning_rates(optimizers)):
            return
        rewinds = window is not None and step < window.last
        if window is None or rewinds or not window.continues_with(step, len(rates)):
            self._publish()
            window = self._window = _Window(step, step, len(rates))
        if rewinds:
            self._rewinds += 1
        window.last = step
        window.steps += 1
        window.total += sum(rates) / len(rates)
        self._compare()

    def finish(self) -> None:
        """Compare the last steps too."""
        if not self._has_warned:
            self._publish()
        wait(self._requests, _LAST_ANSWER)
        self._compare()

    @cached_property
    def _store(self) -> Store:
        return self._connect()

    def _publish(self) -> None:
        window, self._window = self._window, None
        if window is not None:
            self._requests[in_thread(partial(self._request, self._rewinds, window), "learning-rates")] = window

    def _request(self, rewinds: int, window: _Window) -> bytes:
        key = f"learning rates/{rewinds}/{window.first}/{window.last}/{window.steps}/{window.groups}"
        return set_once(self._store, key, json.dumps([self._rank, window.mean]))

    def _compare(self) -> None:
        for request in list(takewhile(Future.done, self._requests)):  # in order, to report the first difference
            window = self._requests.pop(request)
            if self._has_warned or request.exception() is not None:  # the coordinator reports a store that is gone
                continue
            rank, mean = json.loads(request.result())
            if not math.isclose(mean, window.mean, rel_tol=1e-5):
                self._has_warned = True
                log.warning(
                    "Ranks with different batch sizes train with different learning rates: in steps %d to %d, rank %d"
                    " averaged %.6g and rank %d averaged %.6g. All ranks take the same steps and need the same"
                    " schedule, so do not derive it from a rank's own `batch_size` or `len(loader)`. %s",
                    window.first,
                    window.last,
                    rank,
                    mean,
                    self._rank,
                    window.mean,
                    self._remedy,
                )


def _learning_rates(optimizers: Iterable[Optimizer]) -> list[float]:
    """Return the learning rates of all parameter groups, except tensors on a GPU: reading one would wait for it."""
    rates = (group.get("lr") for optimizer in optimizers for group in optimizer.param_groups)
    return [float(lr) for lr in rates if isinstance(lr, Real) or (isinstance(lr, Tensor) and lr.is_cpu)]
