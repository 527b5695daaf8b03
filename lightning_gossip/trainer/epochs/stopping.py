"""After SIGTERM or a first Ctrl-C, all ranks go on to a common step, save a checkpoint there, and exit.

The signal requests a scheduled action (:mod:`~lightning_gossip.coordination.actions`). Its step ends an accumulation
window, and its validation is complete. If it ends an epoch, so are the hooks at the end of that epoch, because a resume
repeats none of them. :mod:`..launch.blocked_ranks` enforces the deadline, after which each node saves alone.
"""

import math
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

from lightning_gossip.coordination.stop import RECEIVED
from lightning_gossip.exchange.failure import COMMON_STOPS, logging_errors
from lightning_gossip.trainer.epochs.context import EpochContext
from lightning_gossip.trainer.internals import counters, hooks, interruptions


class CommonStop:
    """One rank's part in that stop, during one ``fit``.

    Attributes:
        save: saves the checkpoint, given the name of the signal; a collective.
        ends_run: returns whether SIGTERM to this rank is meant for all ranks, although they could continue without it.
        is_balanced: returns whether the batches of the current epoch are load-balanced.
        precedes_metrics: whether a signal has arrived outside the hook in which a validation computes its metrics.
    """

    def __init__(self, context: EpochContext) -> None:
        self.save: Callable[[str], None] = lambda name: None
        self.ends_run: Callable[[], bool] = lambda: False
        self.is_balanced: Callable[[], bool] = lambda: False
        self.precedes_metrics = False
        self._context = context
        self._trainer = context.trainer
        self._failure = context.run.failure
        self._membership = context.run.membership
        self._is_training = False
        self._at_epoch_end: Callable[[], None] | None = None
        self._failure.stops_together = self._receive
        for name, what in COMMON_STOPS.items():
            self._membership.actions.register(what, partial(self._meet, name))

    def begin_training(self) -> None:
        """Let signals request the stop from now on. Until then they end this rank alone: no rank has trained."""
        self._is_training = True
        self._failure.signals.defer_sigint(partial(self._receive, "SIGINT"))

    def end_training(self) -> None:
        """Let this rank stop alone if a signal has come after the last step."""
        self._is_training = False
        self._failure.stop_alone()

    def _receive(self, name: str) -> bool:
        self.precedes_metrics |= not hooks.ends_validation_epoch(self._trainer)
        return self._request(name)

    def _request(self, name: str) -> bool:
        """Ask all ranks to stop, and return whether this rank goes on until then. Signal handlers call this."""
        membership = self._membership
        leaves = name == "SIGTERM" and membership.elastic and not self.ends_run()
        if leaves or membership.joining or not self._is_training or membership.coordinator.stopped is not None:
            return False
        membership.actions.note(COMMON_STOPS[name])
        return True

    def take_back_should_stop(self) -> None:
        """Take back a ``should_stop`` with which the script answers the signal: it would cut off the epoch."""
        if self._failure.signal:
            self._trainer.should_stop = False

    def request_this_step(self) -> None:
        """Wait until the helper thread of a rank that has a signal has asked for the current step."""
        coordinator = self._membership.coordinator
        coordinator.check()
        self._request(self._failure.signals.received)  # again, because another request may have replaced it
        coordinator.poll(lambda: self._membership.actions.called, coordinator.deadline())

    def after_epoch(self) -> None:
        """Stop if the common step was the last one of the epoch."""
        if self._at_epoch_end is not None:
            self._at_epoch_end()

    def _meet(self, name: str) -> None:
        if self._at_epoch_end is not None:
            return
        context, membership = self._context, self._membership
        rank = membership.place.rank
        own = context.mode.counters(), interruptions.ends_epoch(self._trainer), bool(self._failure.signals.received)
        places, ends, signalled = zip(*membership.collect(own, COMMON_STOPS[name]), strict=True)
        origin = membership.members[signalled.index(True)] if any(signalled) else rank
        if all(ends):
            self._at_epoch_end = partial(self._stop, name, origin)
            return
        # with fixed data shards, each rank continues after its own batches
        has_position = not self.is_balanced() and math.inf not in context.lengths
        furthest = counters.Counts(*map(max, zip(*places, strict=True)))
        furthest = replace(furthest, logged=furthest.logged + 1)  # the batch has ended
        with nullcontext() if has_position else context.mode.counting_as(furthest, is_last_batch=False):
            context.mode.act([])
            self._stop(name, origin)

    def _stop(self, name: str, origin: int) -> None:
        """Save, and raise the exception for the signal that the rank ``origin`` has received."""
        membership, coordinator = self._membership, self._membership.coordinator
        has_saved = False
        with logging_errors(f"The ranks could not save a checkpoint together after {name}"):
            self.save(name)
            membership.barrier("the end after a signal")  # the stop message must not interrupt a slower rank
            has_saved = True
        if has_saved and origin != membership.place.rank:
            coordinator.await_stop(1.0)
        coordinator.stop(name, f"{RECEIVED} {name}")
        coordinator.check()
