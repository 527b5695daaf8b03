"""An evaluation that loses a rank lacks that rank's data shard, and must not pass for a complete one.

A validation in ``fit`` is repeated: scripts expect many validations, and reset their state after each. ``validate``,
``test`` and ``predict`` raise an error instead. A script may collect their outputs in lists and files that it never
resets, and a second pass would count samples twice.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.trainer.internals import hooks, ranks
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import after, around, before

log = logging.getLogger(__name__)


class IncompleteResults(RuntimeError):
    """A rank was lost during ``validate``, ``test`` or ``predict``."""

    ends_run = True


def keep_complete(trainer: pl.Trainer, membership: ElasticMembership) -> None:
    """Repeat the evaluations of this call of the Trainer that lose a rank, or let them raise an error."""
    if hooks.is_fitting(trainer):
        _RepeatedValidation(trainer, membership)
    else:
        _raise_on_loss(trainer, membership)


class _RepeatedValidation:
    """Repeats a validation on the remaining ranks; creating it installs it."""

    def __init__(self, trainer: pl.Trainer, membership: ElasticMembership) -> None:
        self._trainer, self._membership = trainer, membership
        self._sharded_over: set[int] = set()
        self._is_incomplete = False
        loop = trainer.fit_loop.epoch_loop.val_loop
        before(loop, "setup_data", self._note_members)
        after(loop, "_on_evaluation_epoch_end", self._discard_if_incomplete)
        around(loop, "run", self._run)

    def _note_members(self) -> None:
        self._sharded_over = set(self._membership.members)

    def _discard_if_incomplete(self) -> None:
        if self._trainer.validating and not self._sharded_over.issubset(self._membership.members):
            # loggers, checkpoints and early stopping ignore the results of a sanity check
            self._is_incomplete = self._trainer.sanity_checking = True

    def _run(self, run: Callable[[], Any]) -> Any:
        results = run()
        while self._is_incomplete:
            if self._trainer.is_global_zero:
                log.warning("A rank was lost during validation. The remaining ranks repeat it on all samples.")
            self._is_incomplete, self._trainer.validating = False, True
            results = run()
        return results


def _raise_on_loss(trainer: pl.Trainer, membership: ElasticMembership) -> None:
    call = ranks.name_of_call(trainer)

    def check(before: tuple[int, ...]) -> None:
        if lost := set(before).difference(membership.members):
            raise IncompleteResults(
                f"Rank {min(lost)} was lost during `{call}`, so the results would be incomplete. Discard any output of"
                f" this call, and call `trainer.{call}` again: the remaining ranks then share all samples."
            )

    def run_checked(run: Callable[[], Any]) -> Any:
        membership.barrier("the start of an evaluation")  # a rank that is lost before it gets no samples
        membership.after_barriers.append(check)
        results = run()
        membership.barrier("the end of an evaluation")
        membership.after_barriers.remove(check)
        return results

    around(getattr(trainer, f"{call}_loop"), "run", run_checked)
