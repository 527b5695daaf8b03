"""What happens around Lightning's validations, checkpoints and data setup, in order.

Many stages are collectives, so their order decides where ranks wait for each other. Each method of Lightning is
therefore wrapped once, by a function that lists all of its stages:

================================  ======================================================
method                            wrapper
================================  ======================================================
a validation in ``fit``           :meth:`FitStages.validate`
``trainer.save_checkpoint``       :meth:`FitStages.save`
the end of training               :meth:`FitStages.end_training`
validation and test data setup    :func:`setup_evaluation_data`
training data setup               :class:`.internals.loaders.TrainingDataSetup`
the start of an epoch             :class:`.epochs.start.EpochStart`
the hooks that end an epoch       :class:`.epochs.window.EpochWindow`
an epoch, a batch and their ends  :class:`.epochs.decisions.EpochDecisions`
an optimizer step                 :func:`.internals.hooks.run_steps_between`
================================  ======================================================
"""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from lightning_gossip.membership.fixed import Membership
from lightning_gossip.replica.updates import followed_by
from lightning_gossip.trainer.epochs.decisions import EpochDecisions
from lightning_gossip.trainer.epochs.start import EpochStart
from lightning_gossip.trainer.evaluation import ConsensusEvaluation, SinglePass
from lightning_gossip.trainer.internals import counters, interruptions, loaders, methods
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.run_strategy import RunStrategy
from lightning_gossip.trainer.timing import CHECKPOINTS, VALIDATIONS

AlignBatches = Callable[[pl.Trainer, Membership, Any], AbstractContextManager[None]]
"""Returns a context in which an evaluation loop loads its data, if the ranks' batch sizes may differ."""


def setup_evaluation_data(
    strategy: RunStrategy,
    evaluation: ConsensusEvaluation,
    align: AlignBatches | None,
    loop: Any,
    setup: Callable[[], None],
) -> None:
    """Let ``setup`` load the data of a validation or test ``loop``, so that all ranks take part in it."""
    if strategy.batches is not None and strategy.batches.is_stale(training=False):
        loaders.discard_data(loop)
    evaluation.passes.note_members()
    with counters.including_empty_ranks(loop, strategy.gather):
        with align(strategy.module.trainer, strategy.running.membership, loop) if align else nullcontext():
            setup()


class FitStages:
    """The validations, the checkpoints and the end of one rank's ``fit``.

    Args:
        passes: runs Lightning's validation loop, once or until it is complete.
        saving: returns a context in which the module contains the consensus model for a checkpoint.
        epoch_start: runs the hooks that start an epoch.
        finish: ends the exchange and builds the final model.
    """

    def __init__(
        self,
        decisions: EpochDecisions,
        passes: SinglePass,
        saving: Callable[[], AbstractContextManager[None]],
        epoch_start: EpochStart,
        finish: Callable[[], None],
    ) -> None:
        self._epoch_start = epoch_start
        self._decisions = decisions
        self._passes = passes
        self._finish = finish
        self._context = decisions.context
        self._run = decisions.context.run
        trainer = decisions.context.trainer
        self._write: Callable[..., Any] = trainer.save_checkpoint
        # a script's own replacement may not be called on all ranks
        self._saving = nullcontext if "save_checkpoint" in vars(trainer) else saving

    def install(self, validated: Callable[[], None], swap_back: Callable[[], None]) -> None:
        """Wrap Lightning's methods until the ``fit`` ends.

        ``validated`` is called after each complete validation, and ``swap_back`` after an interrupted one.
        """
        self._context.save = self._save_together
        trainer, closing = self._context.trainer, self._run.closing
        validate = partial(self.validate, validated, swap_back)
        methods.wrap_fit(trainer, closing, validate=validate, save=self.save, end=self.end_training)
        interruptions.finish_validations(trainer, closing)

    def validate(self, validated: Callable[[], None], swap_back: Callable[[], None], run: Callable[[], Any]) -> Any:
        """Run a validation. The hooks within ``run`` swap the consensus model in and out."""
        run = followed_by(run, validated)
        self._decisions.settle_logged_values()
        self._context.is_validated = True
        with self._timing(VALIDATIONS):
            self._complete_exchanges()
            try:
                return self._passes.run(run)
            except BaseException:
                if self._run.context is not None:
                    self._run.context.before_exception_hooks(swap_back)
                raise

    def save(self, *args: Any, **kwargs: Any) -> Any:
        """Save a checkpoint. If the other ranks may not reach this step, first ask them to take part."""
        if self._epoch_start.is_catching_up:  # the other ranks saved this checkpoint when they ran the hook
            return None
        return self._context.mode.save(*args, **kwargs)

    def _save_together(self, *args: Any, **kwargs: Any) -> Any:
        with self._timing(CHECKPOINTS), self._saving():
            return self._write(*args, **kwargs)

    def end_training(self, call_hooks: Callable[[], None]) -> None:
        """End the exchange before the ``on_train_end`` hooks, which may replace the weights."""
        self._decisions.stop.end_training()
        self._epoch_start.window.end_training()
        self._decisions.end_training()
        self._finish()
        call_hooks()

    def _complete_exchanges(self) -> None:
        run = self._run
        if not run.scheme.is_adaptive:
            run.exchange.pause()
        elif self._context.syncs_before_consensus:
            run.meet("a validation")
        else:
            run.settle("a validation")

    def _timing(self, kind: str) -> AbstractContextManager[None]:
        return nullcontext() if self._decisions.speedup is None else self._decisions.speedup.timing(kind)
