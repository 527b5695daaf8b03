"""Limits the time that a rank takes to stop after SIGTERM, so that it saves instead of being killed."""

from __future__ import annotations

import logging
import math
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from lightning_gossip.coordination.faults import TERMINATED
from lightning_gossip.exchange import failure
from lightning_gossip.exchange.run import Run
from lightning_gossip.host.helper_thread import HelperThread, end_threads
from lightning_gossip.host.hung_thread import module_of, on_wake
from lightning_gossip.trainer.internals import hooks, loaders
from lightning_gossip.trainer.internals.names import SIGTERMException
from lightning_gossip.trainer.run_strategy import RunStrategy

log = logging.getLogger(__name__)

_LOOK = 0.4
"""Seconds between two looks at the rank. It waits for data if both find it in the request for the same batch."""


def terminated() -> SystemExit:
    """Return Lightning's exception for SIGTERM with the shell's exit code, which only some versions take or set."""
    error = SIGTERMException()
    error.code, error.args = TERMINATED, (TERMINATED,)
    return error


@contextmanager
def interrupting(strategy: RunStrategy, patience: float) -> Iterator[None]:
    """Raise :func:`terminated` in this thread if it is blocked after SIGTERM; not on Windows, nor in native code.

    Args:
        patience: seconds that the rank has to finish its step. A wait for data may end sooner.
    """
    closing = threading.Event()
    began = math.inf
    request: FrameType | None = None

    def watch() -> None:
        nonlocal began
        while not closing.wait(_LOOK):
            run = strategy.current_run
            if run is not None and run.failure.is_terminated:
                began = min(began, time.monotonic())
                if time.monotonic() >= began + failure.GRACE:
                    run.failure.stop_after_sigterm()
                wake()

    def look(frame: FrameType | None) -> None:
        nonlocal request
        run = strategy.current_run
        if closing.is_set() or run is None or began == math.inf:
            return
        earlier = request
        request = _request_for_data(frame)
        waits_for_data = request is not None and request is earlier
        limit = patience
        if waits_for_data:
            limit = min(patience, _time_for_data(strategy, run))
        elif run.failure.precedes_metrics and hooks.ends_validation_epoch(strategy.module.trainer):
            limit = min(patience, failure.GRACE)  # a slow metric must not cost the emergency checkpoint
        if time.monotonic() >= began + limit:
            closing.set()
            if _trains_on_stateful_loader(strategy):
                log.warning("This rank is interrupted. If its loader has counted the batch, a resume skips that.")
            raise terminated()

    with on_wake(look) as wake:
        thread = HelperThread(watch, "blocked-rank", closing.set)
        try:
            yield
        finally:
            end_threads([thread])
            request = None


def _time_for_data(strategy: RunStrategy, run: Run) -> float:
    """Return the seconds after which a wait for a batch is interrupted."""
    if _trains_on_stateful_loader(strategy):  # it may have counted the batch already, so this is the last resort
        return strategy.options.timeout.total_seconds()
    # Hooks may look for the signal after the batch. Without a signal of its own, this rank has nothing to wait for.
    return failure.GRACE if run.failure.signals.received_sigterm else 0.0


def _trains_on_stateful_loader(strategy: RunStrategy) -> bool:
    trainer = strategy.module.trainer
    return trainer.training and loaders.saves_position(trainer)


def _request_for_data(frame: FrameType | None) -> FrameType | None:
    """Return the innermost frame of a stack in which Lightning fetches a batch, if there is one."""
    frames = () if frame is None else traceback.walk_stack(frame)
    return next((each for each, _ in frames if module_of(each).endswith(".loops.fetchers")), None)
