"""Why a rank stops early, what it tells the other ranks, and whether its replica can still be trusted."""

import logging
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

COMMON_STOPS = {"SIGTERM": "a checkpoint after SIGTERM", "SIGINT": "a checkpoint after Ctrl-C"}
"""The names of the actions with which all ranks stop at one step, by signal."""

_UPDATING = (
    "torch.optim.",
    *(f"lightning_gossip.{name}." for name in ("compression", "exchange", "parameter_server", "replica", "rules")),
)
"""Modules that change weights or optimizer state, one tensor after another."""

_KNOWN = ("torch.optim.", "lightning_gossip.", "lightning.", "pytorch_lightning.")
_HANDLERS = (".signal_connector", ".host.signals", ".hung_thread", ".blocked_ranks")


class Failure:
    """The first stages of :meth:`~lightning_gossip.exchange.run.Run.abort`, which work even if the device has failed.

    Attributes:
        signals: handles SIGTERM and Ctrl-C.
        stops_together: called with the name of a signal. It may ask all ranks for one of :data:`COMMON_STOPS`, and
            returns whether it has. If not, the next check or wait of this rank raises.
        others_continue: whether the run continues without this rank.
    """

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.signals = Signals(self._on_sigterm)
        self.stops_together: Callable[[str], bool] = lambda name: False
        self.others_continue = self._is_reported = False
        self._own_doubt = ""
        self._saved_changes = 0  # the length of the members' log at the last regular checkpoint

    def _on_sigterm(self) -> None:
        if not self.stops_together("SIGTERM"):
            self._membership.coordinator.stop_locally("SIGTERM", f"{RECEIVED} SIGTERM")

    @property
    def signal(self) -> str:
        """The name of the signal that is ending the run, on whichever rank; else empty. Not for signal handlers."""
        stop = self._membership.coordinator.stopped
        if self.signals.received:
            return self.signals.received
        if stop is not None and stop.kind in COMMON_STOPS:
            return stop.kind
        called = self._membership.actions.called
        return "" if called is None else next((name for name, what in COMMON_STOPS.items() if what == called), "")

    def stop_alone(self) -> None:
        """If a signal is ending the run, give up the common step: the next check or wait of this rank raises."""
        if name := self.signal:
            self._membership.coordinator.stop_locally(name, f"{RECEIVED} {name}")

    def follows_sigterm(self, error: BaseException) -> bool:
        """Whether ``error`` comes from a DataLoader after SIGTERM, which has then killed its workers too."""
        loading = ("torch.utils.data.", "torchdata.")
        return self.signals.received_sigterm and any(name.startswith(loading) for name in _modules(error))

    def shield(self) -> None:
        """Keep further signals from interrupting this rank, which saves and exits now."""
        self.signals.shield(max(SHUTDOWN_TIMEOUT, self._membership.timeout.total_seconds()))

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
        self.shield()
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
    known = [name for name in _modules(error) if name.startswith(_KNOWN) and not name.endswith(_HANDLERS)]
    is_torn = isinstance(error, KeyboardInterrupt | SystemExit) and known and known[-1].startswith(_UPDATING)
    return "the signal interrupted an update of the weights" if is_torn else ""


def _modules(error: BaseException) -> list[str]:
    return [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__)]
