"""Why a rank stops early, what it tells the other ranks, and whether its replica can still be trusted."""

from __future__ import annotations

import logging
import math
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from lightning_gossip.coordination.changes import LEFT
from lightning_gossip.coordination.faults import TERMINATED, StopRequested, is_external, signal_of
from lightning_gossip.coordination.stop import RECEIVED, RunStopped
from lightning_gossip.host.shutdown import SHUTDOWN_TIMEOUT
from lightning_gossip.host.signals import Signals, is_from_sigterm_handler
from lightning_gossip.membership.fixed import Membership

log = logging.getLogger(__name__)

GRACE = 5.0
"""Seconds after SIGTERM in which a rank may finish its batch, with the validation and the checkpoints that follow.

That leaves time to save within Docker's 10.
"""

_UPDATING = (
    "torch.optim.",
    *(f"lightning_gossip.{name}." for name in ("compression", "exchange", "parameter_server", "replica", "rules")),
)
"""Modules that change weights or optimizer state, one tensor after another."""

_KNOWN = ("torch.optim.", "lightning_gossip.", "lightning.", "pytorch_lightning.")


class Failure:
    """The first stages of :meth:`~lightning_gossip.exchange.run.Run.abort`, which work even if the device has failed.

    Attributes:
        signals: handles SIGTERM.
        finishes_batch: whether SIGTERM lets this rank's waits go on until :meth:`stop_after_sigterm`, because the
            training loop stops by itself after the current batch.
        precedes_metrics: whether SIGTERM has arrived outside the hook in which a validation computes its metrics.
        others_continue: whether the run continues without this rank.
    """

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.signals = Signals(self._on_sigterm)
        self.finishes_batch = False
        self.precedes_metrics = False
        self._computes_metrics: Callable[[], bool] = lambda: False
        self._validation_seconds = 0.0  # of the last one
        self._validation_end = -math.inf  # as expected, while one runs
        self.others_continue = self._is_reported = False
        self._own_doubt = ""
        self._saved_changes = 0  # the length of the members' log at the last regular checkpoint

    def _on_sigterm(self) -> None:
        self.precedes_metrics |= not self._computes_metrics()
        has_time = self._validation_end <= time.monotonic() + GRACE
        if not (self.finishes_batch and has_time):
            self.stop_after_sigterm()

    @contextmanager
    def validating(self, is_scheduled: bool, computes_metrics: Callable[[], bool]) -> Iterator[None]:
        """Return the context of a validation. SIGTERM lets it finish if it is expected to end within ``GRACE``.

        The previous validation gives the duration. One that is not scheduled is never finished, because callbacks
        would count it. ``computes_metrics`` returns whether the validation is in that hook now.
        """
        began = time.monotonic()
        self._validation_end = began + self._validation_seconds if is_scheduled else math.inf
        self._computes_metrics = computes_metrics
        try:
            if self.signals.received_sigterm:
                self._on_sigterm()
            yield
            self._validation_seconds = time.monotonic() - began
        finally:
            self._validation_end = -math.inf
            self._computes_metrics = lambda: False

    def stop_after_sigterm(self) -> None:
        """If this process has received SIGTERM, make its next check or wait raise."""
        if self.signals.received_sigterm:
            self._membership.coordinator.stop_locally("SIGTERM", f"{RECEIVED} SIGTERM")

    @property
    def is_terminated(self) -> bool:
        """Whether this process has received SIGTERM, or has heard that the signal has stopped the run."""
        stop = self._membership.coordinator.stopped
        return self.signals.received_sigterm or (stop is not None and stop.kind == "SIGTERM")

    def follows_sigterm(self, error: BaseException) -> bool:
        """Whether ``error`` comes from a DataLoader after SIGTERM, which has then killed its workers too."""
        return self.signals.received_sigterm and any(name.startswith("torch.utils.data.") for name in _modules(error))

    def report(self, error: BaseException, spreads_signals: bool = False, launches: bool = False) -> None:
        """Shield this process from signals, and tell the other ranks why it stops. Only the first call counts.

        Args:
            error: the exception on which this rank ends.
            spreads_signals: whether ranks that stop because of a signal to this one raise that signal's exception.
            launches: whether this process has launched other ranks, so that SIGTERM is meant for the whole run.
        """
        if self._is_reported:
            return
        is_requested = self._is_requested(error)  # before the shield replaces the script's handler
        self.signals.shield(max(SHUTDOWN_TIMEOUT, self._membership.timeout.total_seconds()))
        if self.follows_sigterm(error):
            error = SystemExit(TERMINATED)
        elif is_requested:
            error = StopRequested(f"{type(error).__name__}: {error}").with_traceback(error.__traceback__)
        self._own_doubt = _doubt_after(error)
        self._is_reported = True
        received = signal_of(error) if spreads_signals or self._membership.elastic else None
        with logging_errors("The other ranks could not be notified"):
            self.others_continue = self._membership.fail(error, received, launches and received == "SIGTERM")
        with logging_errors("The collectives of this replica could not be ended"):
            self._membership.release_device()

    def _is_requested(self, error: BaseException) -> bool:
        exits = isinstance(error, SystemExit) and (self.signals.received_sigterm or not error.code)
        return not signal_of(error) and (exits or is_from_sigterm_handler(error))

    def note_checkpoint(self) -> None:
        """Note a regular checkpoint. Earlier exceptions of other ranks cast the same doubt on it as on this replica."""
        self._saved_changes = len(self._membership.coordinator.changes)

    def doubt(self) -> str:
        """Return why the replica may be worse than the last regular checkpoint; empty if nothing suggests that.

        A script often raises because the model has diverged, and that may have spread to the other replicas.
        """
        coordinator = self._membership.coordinator
        if self._own_doubt:
            return self._own_doubt
        if self._membership.has_aborted_kernels:
            return "the all-reduce of its last gradients was aborted"
        stop = coordinator.stopped
        if stop is not None and not stop.is_external:
            return str(stop)
        left = (change for change in coordinator.changes[self._saved_changes :] if change.kind == LEFT)
        return next((str(change) for change in left if not change.cause.startswith(RECEIVED)), "")


@contextmanager
def logging_errors(consequence: str) -> Iterator[None]:
    """Log an error in a stage of the failure path, so that it neither hides the cause nor skips the next stage."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - devices, file systems and the script's hooks raise anything
        log.error("%s: %s: %s", consequence, type(error).__name__, str(error))


def _doubt_after(error: BaseException) -> str:
    if not (is_external(error) or isinstance(error, RunStopped)):
        return f"this rank raised {type(error).__name__}"
    # A signal raises at any line. The innermost frame decides, since optimizers call the forward pass as a closure.
    known = [name for name in _modules(error) if name.startswith(_KNOWN) and not name.endswith(".signal_connector")]
    is_torn = isinstance(error, KeyboardInterrupt | SystemExit) and known and known[-1].startswith(_UPDATING)
    return "the signal interrupted an update of the weights" if is_torn else ""


def _modules(error: BaseException) -> list[str]:
    return [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
