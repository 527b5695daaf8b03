"""Limits the time that a rank takes to stop after a signal, so that it saves instead of being killed."""

import logging
import math
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from lightning_gossip.coordination.faults import TERMINATED
from lightning_gossip.host.helper_thread import HelperThread, end_threads
from lightning_gossip.host.hung_thread import module_of, on_wake
from lightning_gossip.trainer.internals import hooks, loaders
from lightning_gossip.trainer.internals.names import SIGTERMException
from lightning_gossip.trainer.run_strategy import RunStrategy

log = logging.getLogger(__name__)

DEADLINE = 15.0
"""Seconds after a signal in which the ranks must reach a common step. Most schedulers kill them after 30."""

_LOOK = 0.4
"""Seconds between two looks at the rank. It waits for data if both find it in the request for the same batch."""


def terminated() -> SystemExit:
    """Return Lightning's exception for SIGTERM with the shell's exit code, which Lightning does not set."""
    error = SIGTERMException()
    error.code, error.args = TERMINATED, (TERMINATED,)
    return error


@contextmanager
def interrupting(strategy: RunStrategy, patience: float) -> Iterator[None]:
    """Let this rank stop alone at the deadline, and raise in this thread if it is blocked then.

    Ranks are not interrupted on Windows, nor in native code.

    Args:
        patience: seconds after SIGTERM that a step or a hook has to finish, because it may be saving.
    """
    timeout = strategy.options.timeout.total_seconds()
    closing = threading.Event()
    name = ""
    began = math.inf
    request: FrameType | None = None

    def is_over(seconds: float) -> bool:
        return time.monotonic() >= began + seconds

    def deadline() -> float:
        return min(DEADLINE, timeout / 4)  # before a launcher loses patience

    def watch() -> None:
        nonlocal began, name
        while not closing.wait(_LOOK):
            run = strategy.current_run
            if run is None or not run.failure.signal or run.failure.signals.is_shielded:
                continue
            if not name:
                began, name = time.monotonic(), run.failure.signal
                if name == "SIGINT" and strategy.local_rank == 0 and run.membership.coordinator.stopped is None:
                    log.warning("The ranks go on to a common step and save. Press Ctrl-C again to stop at once.")
            if is_over(deadline()):
                run.failure.stop_alone()
            if run.membership.coordinator.stopped is not None:
                wake()

    def look(frame: FrameType | None) -> None:
        nonlocal request
        run = strategy.current_run
        if closing.is_set() or run is None or not name or run.failure.signals.is_shielded:
            return
        if run.membership.coordinator.stopped is None:
            return
        earlier = request
        request = _request_for_data(frame)
        limit = deadline() if name == "SIGINT" else patience
        if request is not None and request is earlier:
            # a stateful loader may have counted the batch already, so this is the last resort
            limit = min(limit, timeout if _trains_on_stateful_loader(strategy) else 0.0)
        elif _has_begun_metrics(strategy):
            limit = min(limit, deadline())  # a slow metric must not cost the emergency checkpoint
        if is_over(limit):
            closing.set()
            if _trains_on_stateful_loader(strategy):
                log.warning("This rank is interrupted. If its loader has counted the batch, a resume skips that.")
            raise KeyboardInterrupt if name == "SIGINT" else terminated()

    with on_wake(look) as wake:
        thread = HelperThread(watch, "blocked-rank", closing.set)
        try:
            yield
        finally:
            end_threads([thread])
            request = None


def _has_begun_metrics(strategy: RunStrategy) -> bool:
    """Whether a ``fit`` is in an ``on_validation_epoch_end`` that has begun after this rank's signal."""
    decisions = None if strategy.batches is None else strategy.batches.decisions
    precedes_metrics = decisions is not None and decisions.stop.precedes_metrics
    return precedes_metrics and hooks.ends_validation_epoch(strategy.module.trainer)


def _trains_on_stateful_loader(strategy: RunStrategy) -> bool:
    trainer = strategy.module.trainer
    return trainer.training and loaders.saves_position(trainer)


def _request_for_data(frame: FrameType | None) -> FrameType | None:
    """Return the innermost frame of a stack in which Lightning fetches a batch, if there is one."""
    frames = () if frame is None else traceback.walk_stack(frame)
    return next((each for each, _ in frames if module_of(each).endswith(".loops.fetchers")), None)
