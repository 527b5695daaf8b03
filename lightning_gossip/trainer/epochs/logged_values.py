"""Values that a module logs during training with ``sync_dist=True``, if no rank waits for another in a step.

A step's value is reduced with the latest values of the other ranks, so it differs between ranks. Before anything
decides by it, the ranks *settle* it: they reduce their own last values, and correct the tensors that Lightning keeps.

Loggers get exact values, except with load balancing. With equal steps, the ranks settle at each logging step. Otherwise
a wait would tie a long shard to the pace of a short one, so the values are logged later (:mod:`.delayed_logs`).

An epoch's values are reduced by all ranks. Before that, the ranks *align* them: a rank that trained no batch, or none
in which some value was logged, gets an empty entry for it.
"""

import zlib
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from torch import Tensor

from lightning_gossip.host.attributes import changed
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.epochs.delayed_logs import DelayedLogs
from lightning_gossip.trainer.internals import counters, loaders, methods, results
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.logged_numbers import is_number, reduced, reduced_with

SETTLE = "the values that steps have logged with `sync_dist=True`"
ALIGN = "the names of the values that an epoch has logged"


class LoggedValues:
    """Reduces the logged values of one rank's ``fit``.

    Args:
        runs_ahead: whether the scheme lets a fast rank run ahead of the others; if not, every value is exact at once.

    Attributes:
        monitored: names of the values that are settled in every step; None for all.
        equal_steps: whether all ranks take every step, and so come to the same points by themselves.
    """

    def __init__(self, trainer: pl.Trainer, closing: ExitStack, membership: Membership, runs_ahead: bool) -> None:
        self._trainer = trainer
        self._membership = membership
        self.runs_ahead = runs_ahead
        self.monitored: set[str] | None = set()
        self.equal_steps = False
        self._warmup_steps = 0
        self._delayed = DelayedLogs(trainer, membership)
        self._unsettled: dict[str, tuple[Tensor, Tensor, str]] = {}  # own value, Lightning's tensor, and the reduction
        self._name = ""  # of the value that is being logged; Lightning does not pass it to the strategy
        if runs_ahead:
            membership.actions.register(SETTLE, self._settle)
            methods.wrap_training_log(trainer, closing, self._log)

    def _log(self, log: Callable[..., None], hook: str, name: str, *arguments: Any, **options: Any) -> None:
        with changed(self, _name=f"{hook}.{name}"):
            log(hook, name, *arguments, **options)

    def reduce(self, tensor: Tensor, reduce_op: Any, over_ranks: Callable[[Tensor], Tensor]) -> Tensor:
        """Return the reduction of ``tensor``; ``over_ranks`` computes it together with all ranks."""
        is_of_step = self._name and loaders.is_in_batch(self._trainer)
        if is_of_step and is_number(tensor, reduce_op):
            others = self._membership.coordinator.latest_values.swap(self._name, tensor)
            result = reduced_with(tensor, others, reduce_op) if others else tensor.clone()
            self._unsettled[self._name] = tensor, result, str(reduce_op)
            if self.monitored is None or self._name.partition(".")[2].removesuffix("_step") in self.monitored:
                self.settle()
            return result
        return over_ranks(tensor)

    def log_exactly(self, closing: ExitStack, warmup_steps: int) -> None:
        """Give loggers only exact values, as long as the epoch mode lasts. Called on all ranks.

        Args:
            warmup_steps: steps that one rank trains alone at the start, which a barrier would cut short.
        """
        self._warmup_steps = warmup_steps
        results.filter_step_logs(self._trainer, closing, self._exact_among, self._end_batch)

    def _exact_among(self, metrics: dict[str, Any]) -> dict[str, Any]:
        """Return the values of a logging step that are exact, after a wait if ranks can wait. Delay the others."""
        # Lightning has renamed and detached the tensors
        unsettled = {result.data_ptr(): (own, reduce_op) for own, result, reduce_op in self._unsettled.values()}
        inexact = {
            name: unsettled[value.data_ptr()] for name, value in metrics.items() if value.data_ptr() in unsettled
        }
        if not inexact:
            return metrics
        step = counters.counts_of(self._trainer).logged
        every = vars(self._trainer)["log_every_n_steps"]
        is_regular = bool(every) and (step + 1) % every == 0
        if self.equal_steps and is_regular and step >= self._warmup_steps:
            self.settle()
            return metrics
        x_axis = {name: value for name, value in metrics.items() if name == "step" and name not in inexact}
        self._delayed.add(step, inexact, is_regular, x_axis)
        return {name: value for name, value in metrics.items() if name not in inexact}

    def _end_batch(self) -> None:
        if counters.is_accumulating(self._trainer):
            return
        if counters.is_last_batch(self._trainer):
            self._delayed.end_shard()
        else:
            self._delayed.pass_step(counters.counts_of(self._trainer).logged)

    def settle(self) -> None:
        """Settle this rank's values, if it has any. The others do the same, or wait at the end of the epoch."""
        if self._unsettled:
            self._membership.actions.run(SETTLE)

    def end_epoch(self) -> None:
        """Settle and log all that is left, once all ranks have trained their last batch of the epoch."""
        self._delayed.end_shard()
        if self._unsettled or self._delayed:
            self._membership.actions.run(SETTLE)

    def settle_together(self) -> None:
        """With equal steps, settle the values on all ranks, including one that has just joined and logged nothing."""
        if self.equal_steps and (self._unsettled or (self.runs_ahead and self._membership.elastic)):
            self._settle()

    def _settle(self) -> None:
        unsettled, self._unsettled = self._unsettled, {}
        numbers = {name: own.item() for name, (own, _, _) in unsettled.items()}
        everybody, positions = zip(*self._membership.collect((numbers, self._delayed.position), SETTLE), strict=True)
        self._delayed.log_up_to(min(positions))
        for name, (own, result, reduce_op) in unsettled.items():
            result.copy_(reduced([values[name] for values in everybody if name in values], own, reduce_op))


def fingerprint(trainer: pl.Trainer) -> tuple[bool, int]:
    """Return whether this rank has trained in the epoch, and a checksum of the values that it will reduce."""
    return results.has_trained(trainer), zlib.crc32(repr(results.reduced_keys(trainer)).encode())


def align(trainer: pl.Trainer, membership: Membership, fingerprints: list[Any] | None) -> None:
    """Let all ranks reduce the same values in the same order; a collective, unless all ``fingerprints`` agree."""
    if fingerprints is not None and len(set(fingerprints)) == 1:
        return
    has_trained = results.has_trained(trainer)
    own = (results.entries(trainer), results.callback_metrics(trainer)) if has_trained else None
    of_trained = list(filter(None, membership.collect(own, ALIGN)))
    if of_trained and not has_trained:
        results.add_callback_metrics(trainer, of_trained[0][1])
    results.complete(trainer, {key: entry for entries, _ in of_trained for key, entry in entries.items()})
