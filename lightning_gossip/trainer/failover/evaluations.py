"""An evaluation that loses a rank lacks that rank's data shard, and must not pass for a complete one.

A validation in ``fit`` is repeated: scripts expect many validations, and reset their state after each. ``validate``,
``test`` and ``predict`` raise an error instead. A script may collect their outputs in lists and files that it never
resets, and a second pass would count samples twice.
"""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch import Tensor
from torchmetrics import Metric

from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.evaluation import SinglePass
from lightning_gossip.trainer.internals import methods, ranks
from lightning_gossip.trainer.internals.names import pl

log = logging.getLogger(__name__)


class IncompleteResults(RuntimeError):
    """A rank was lost during ``validate``, ``test`` or ``predict``."""

    ends_run = True


class RepeatedValidation(SinglePass):
    """Repeats a validation on the remaining ranks, until ``closing`` is closed."""

    def __init__(self, trainer: pl.Trainer, membership: Membership, closing: ExitStack) -> None:
        self._trainer = trainer
        self._membership = membership
        self._sharded_over: set[int] = set()
        self._is_incomplete = False
        methods.before_validation_results(trainer, closing, self._discard_if_incomplete)

    def note_members(self) -> None:
        """Note the ranks among which the validation data is about to be sharded."""
        self._sharded_over = set(self._membership.members)

    def _discard_if_incomplete(self) -> None:
        if self._trainer.validating and not self._sharded_over.issubset(self._membership.members):
            # loggers, checkpoints and early stopping ignore the results of a sanity check
            self._is_incomplete = self._trainer.sanity_checking = True

    def run(self, run: Callable[[], Any]) -> Any:
        """Call ``run`` until a validation is complete."""
        results = run()
        while self._is_incomplete:
            if self._trainer.is_global_zero:
                log.warning("A rank was lost during validation. The remaining ranks repeat it on all samples.")
            self._is_incomplete, self._trainer.validating = False, True
            results = run()
        return results


def raise_on_loss(trainer: pl.Trainer, membership: ElasticMembership, run: Callable[[], Any]) -> Any:
    """Run the loop of ``validate``, ``test`` or ``predict``, and raise an error if it loses a rank."""
    call = ranks.name_of_call(trainer)

    def check(before: tuple[int, ...]) -> None:
        if lost := set(before).difference(membership.members):
            raise IncompleteResults(
                f"Rank {min(lost)} was lost during `{call}`, so the results would be incomplete. Discard any output of"
                f" this call, and call `trainer.{call}` again: the remaining ranks then share all samples."
            )

    membership.barrier("the start of an evaluation")  # a rank that is lost before it gets no samples
    membership.after_barriers.append(check)
    results = run()
    membership.barrier("the end of an evaluation")
    membership.after_barriers.remove(check)
    return results


def synchronize_metric(metric: Metric, synchronize: Callable[..., None], dist_sync_fn: Any, **options: Any) -> None:
    """Gather all states of a torchmetric from the same ranks.

    torchmetrics runs one collective for each state. If a rank is lost between two of them, the metric would combine,
    for example, the predictions of three ranks with the targets of two.
    """
    own_states = {name: getattr(metric, name) for name in metric._defaults}
    rank_counts: set[int] = set()

    def gather(*args: Any, **kwargs: Any) -> list[Tensor]:
        states = dist_sync_fn(*args, **kwargs)
        rank_counts.add(len(states))
        return states

    synchronize(gather, **options)
    if len(rank_counts) > 1:
        for name, state in own_states.items():
            setattr(metric, name, state)
        synchronize_metric(metric, synchronize, dist_sync_fn, **options)
