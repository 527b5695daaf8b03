"""The data of a ``fit`` in the simple case: every rank trains the data shard that Lightning gives it."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor

from lightning_gossip.exchange.run import Run
from lightning_gossip.trainer.data.resumed_epoch import KEY, OrderRecorder, SavedOrder
from lightning_gossip.trainer.epochs.context import EpochContext
from lightning_gossip.trainer.epochs.decisions import EpochDecisions, runs_ahead
from lightning_gossip.trainer.epochs.start import EpochStart
from lightning_gossip.trainer.epochs.window import EpochWindow
from lightning_gossip.trainer.internals import interruptions, loaders, methods
from lightning_gossip.trainer.internals.names import pl, sized_len
from lightning_gossip.trainer.options import CommonOptions
from lightning_gossip.trainer.timing import Meter


class BatchDistribution:
    """Follows how one rank's training data is loaded, and starts the decisions that depend on its length.

    Args:
        entry: returns this package's entry in the checkpoint that training continues from, if there is one.
        meter: creates the measurement of the run's throughput; None if the run is not measured.

    Attributes:
        context, decisions: the state of the epochs, and the wrapper of their loop; None before :meth:`begin_fit`.
        speedup: the measurement, once it has begun.
        epoch_start: runs the hooks that start an epoch.
        loading: reloads the training data on request.
        may_balance: whether the loader would be load-balanced with ``load_balancing=True``; for advice.
    """

    def __init__(
        self,
        trainer: pl.Trainer,
        options: CommonOptions,
        run: Run,
        entry: Callable[[], dict[str, Any] | None],
        meter: Callable[..., Meter] | None = None,
    ) -> None:
        self._trainer = trainer
        self._options = options
        self._run = run
        self._entry = entry
        self._meter = meter
        self._membership = run.membership
        self.runs_ahead = runs_ahead(run.scheme)
        self.context: EpochContext | None = None
        self.decisions: EpochDecisions | None = None
        self.speedup: Meter | None = None
        self.may_balance = options.replica_size == 1 and self._membership.backend != "nccl"
        self._is_first_loader = True
        self._skips_batches = False
        self._following = ExitStack()
        self._order = OrderRecorder(trainer, run.closing)
        self.loading = loaders.TrainingDataSetup(
            trainer, run.closing, self.is_stale, self._before_iterator, self._after_loading
        )
        self.epoch_start = EpochStart(trainer, run, self._order.iterate_again)

    def begin_fit(self, window: EpochWindow) -> EpochDecisions:
        """Wrap Lightning's epoch loop, once the optimizers and the exchange exist."""
        self.loading.requesting = window.requesting_loaders
        self.epoch_start.begin_fit(window, has_own_state="rng" in (self._entry() or {}))
        context = EpochContext(self._trainer, self._run, self._options.epoch_ends == "first")
        context.begin_data = self._order.begin_epoch
        context.data_state = lambda: {KEY: self._order.state()} | self.epoch_start.loop_state()
        window.is_at_epoch_end = lambda: context.mode.is_at_epoch_end()
        self._continue_epoch()
        self.decisions = self._install(context)
        self.decisions.stop.is_balanced = lambda: self.is_balanced
        methods.wrap_epoch_end(self._trainer, self._run.closing, partial(self._end_epoch, self.decisions))
        self.context = context
        return self.decisions

    def _continue_epoch(self) -> None:
        """Prepare to continue after the batches of the checkpoint. A joining rank continues where its donor is."""
        entry = self._entry()
        if entry is not None and not self._membership.joining:
            self._skips_batches = True
            saved = interruptions.loaded_entry(self._trainer, KEY) or SavedOrder()
            self._order.resume(saved, is_own="rng" in entry)
            if "rng" in entry:  # the epoch then continues with exactly its remaining batches
                interruptions.hide_warning_of_loaders(self._run.closing)
            self.loading.reload()  # sets the epoch of the samplers

    def _install(self, context: EpochContext) -> EpochDecisions:
        self._membership.watch_stragglers(self._run.exchange)
        if self._meter is not None:
            self.speedup = self._meter(self._trainer, self._run)
        if self._skips_batches:
            methods.wrap_iteration_start(self._trainer, self._run.closing, self._start_iteration)
        return EpochDecisions(context, self.speedup)

    def distribute(self, loader: Any) -> Any:
        """Return the loader that this rank iterates, given the one that Lightning has prepared."""
        if self._trainer.training:
            self.may_balance &= self._is_first_loader and sized_len(loader) is not None
            self.may_balance &= loaders.may_replace_samplers(self._trainer)
            self._is_first_loader = False
        return loader

    def _before_iterator(self) -> None:
        self.epoch_start.before_iterator()
        self._order.before_iterator(self.is_balanced or self._is_positioned())
        self._follow_loaders(is_new=True)

    def _follow_loaders(self, is_new: bool) -> None:
        """Record the passes over the training loaders until the next setup. The load balancer keeps its own record."""
        self._following.close()
        self.loading.until_next_setup.push(self._following)
        if not self.is_balanced:
            self._order.positions.follow(self._following, is_new)

    def _is_positioned(self) -> bool:
        """Whether the training loader already yields only what a resumed epoch has left."""
        return False

    def _after_loading(self) -> None:
        self._order.after_iterator()
        self.epoch_start.after_iterator()
        self._follow_loaders(is_new=False)
        self._is_first_loader = True
        if self.decisions is not None:
            self.decisions.after_loading(self.may_balance)

    def _start_iteration(self, start: Callable[[Any], None], fetcher: Any) -> None:
        start(fetcher)
        self._order.before_first_batch()
        if self._order.exhausted_at and self.context is not None and not self.context.mode.has_equal_steps:
            interruptions.end_resumed_shard(self._trainer, self._order.exhausted_at)
        if self._skips_batches:
            self._membership.barrier("the first batch after the checkpoint")  # unlike an exchange, it has no timeout

    def _end_epoch(self, decisions: EpochDecisions, call_hooks: Callable[[], None]) -> None:
        self._skips_batches = False
        self._membership.stop_pace()
        with self.epoch_start.window.ending_epoch():
            interruptions.despite_sigterm(call_hooks)
        decisions.stop.after_epoch()
        decisions.between_epochs()

    def reduce(self, tensor: Tensor, reduce_op: Any, over_ranks: Callable[[Tensor], Tensor]) -> Tensor:
        """Reduce a value, such as one logged with ``sync_dist=True``; ``over_ranks`` does so with all ranks."""
        for metric in self._trainer.fit_loop.epoch_loop._results.values():
            if tensor is getattr(metric, "cumulated_batch_size", None):
                # an epoch's mean is divided by the mean of these counts, which Lightning would round down
                return over_ranks(tensor.double()).to(metric.value.dtype)
        return over_ranks(tensor)

    def before_collective(self, reason: str) -> None:
        """Note a collective that goes through the strategy."""
        if self.decisions is not None:
            self.decisions.before_collective(reason)

    def is_stale(self, training: bool = True) -> bool:
        """Whether the data for ``training``, or else for validation, must be loaded again; may be a collective."""
        return False

    @property
    def is_balanced(self) -> bool:
        """Whether the batches of the current epoch are load-balanced."""
        return False

    @property
    def divides_unequally(self) -> bool:
        """Whether some ranks get more samples than under DDP, through load balancing or larger batches."""
        return False

    def state(self, alone: bool = False) -> dict[str, Any]:
        """Return what a checkpoint needs to continue the epoch; a collective, unless this rank saves ``alone``."""
        return {}
