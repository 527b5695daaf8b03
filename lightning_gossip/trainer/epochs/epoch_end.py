"""The parts that all ways through an epoch use, and an epoch's end if ranks get there at different steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from lightning_gossip.exchange.run import Run
from lightning_gossip.trainer.epochs.checkpoint_requests import BY_ALL, CheckpointRequests
from lightning_gossip.trainer.epochs.intervals import Intervals
from lightning_gossip.trainer.epochs.logged_values import LoggedValues
from lightning_gossip.trainer.epochs.lr_schedules import Schedules
from lightning_gossip.trainer.epochs.pace import Pace
from lightning_gossip.trainer.epochs.step_collectives import StepCollectives
from lightning_gossip.trainer.internals import counters as counts
from lightning_gossip.trainer.internals.names import pl

LAST_BATCHES = "the last batches of an epoch"
END_OF_EPOCH = "the end of an epoch"


@dataclass
class Parts:
    """What lasts for a whole ``fit`` on one rank, whichever way its epochs go.

    Attributes:
        acts: the validation and the checkpoints by steps, by name.
        found_collective: called with the name of a collective that a batch contains.
        has_collectives: whether it was called.
    """

    trainer: pl.Trainer
    run: Run
    schedules: Schedules
    intervals: Intervals
    requests: CheckpointRequests
    logged_values: LoggedValues
    pace: Pace | None
    acts: Mapping[str, Callable[[], None]]
    found_collective: Callable[[str], None]
    has_collectives: bool = False


class EpochEnd:
    """Lets a rank wait for those that have batches left, and take part in their actions meanwhile.

    Args:
        parts: of this rank's ``fit``.
        remedy: advice for ranks that run out of batches while others need them in a collective.

    Attributes:
        all_are_last: whether all ranks are at their last batch of the epoch.
    """

    def __init__(self, parts: Parts, remedy: str) -> None:
        self._parts, self._membership, self._remedy = parts, parts.run.membership, remedy
        found = partial(parts.found_collective, "of torch.distributed")
        self._collectives = StepCollectives(parts.trainer, self._membership, found, remedy)
        self.all_are_last = False
        parts.requests.install()

    def answer_calls(self) -> None:
        """Take part in the actions at which other ranks wait, unless this rank accumulates gradients."""
        actions = self._membership.actions
        while not counts.is_accumulating(self._parts.trainer):
            if (called := actions.pending_barriers.awaited_barrier) is None or not actions.run(called):
                break

    def await_last_batches(self, vote: Callable[[], Any] = tuple) -> list[Any] | None:
        """Wait until all ranks are at their last batch; return their votes, if these are small."""
        with self._collectives.none_left():
            votes = self._wait_for_all(LAST_BATCHES, vote)
        self.all_are_last = True
        return votes

    def await_end(self) -> None:
        """Wait until all ranks have ended their last batch."""
        self._parts.logged_values.settle()
        self._wait_for_all(END_OF_EPOCH)
        self.all_are_last = False

    def _wait_for_all(self, reason: str, own: Callable[[], Any] = tuple) -> list[Any] | None:
        if self._membership.joining:  # its donor had batches left that the other ranks have trained meanwhile
            self._parts.run.begin_first_step()
        return self._membership.wait_for_all(reason, self._follow, own)

    def _follow(self, what: str) -> None:
        rank = self._membership.place.rank
        if what == BY_ALL:
            raise RuntimeError(f"Rank {rank} is at the end of its epoch, but another rank waits in {BY_ALL}.")
        if not self._membership.actions.run(what):
            raise RuntimeError(
                f"Rank {rank} has no batches left in this epoch, but the other ranks called '{what}', which needs all"
                f" ranks. {self._remedy}"
            )
