"""The start of an epoch: ``train_dataloader`` if it is called again, and ``on_train_epoch_start``.

**These hooks see the consensus model**, so that all ranks derive the same labels or choose the same samples from it.

**A resumed or joined epoch runs** ``on_train_epoch_start`` **again**, which Lightning skips. The hook may set what no
checkpoint contains, such as a temperature or the number of accumulated batches. The values that the script has
restored itself stay, as under DDP: the hook would derive the next epoch's from a counter that it has advanced already.
"""

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

from lightning_gossip.checkpointing.random_state import restore_rng_state, rng_state
from lightning_gossip.exchange.run import Run
from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.epochs.loaded_state import keeping_loaded_state, keeping_restored_values
from lightning_gossip.trainer.epochs.script_attributes import Assigned, ScriptAttributes
from lightning_gossip.trainer.internals import epoch_hooks, interruptions, methods
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.schedule_free import postponing_modes

log = logging.getLogger(__name__)

_KEY = "rng_at_epoch_start"
"""Key, in the state of Lightning's epoch loop, of the random states with which the hook has run."""


class EpochStart:
    """Runs the start of each epoch of one rank's ``fit``. It must be created before a checkpoint is loaded.

    Attributes:
        is_repeated: whether the hook is running again, in an epoch that has begun.
    """

    def __init__(self, trainer: pl.Trainer, run: Run) -> None:
        self.is_repeated = False
        self._trainer = trainer
        self._run = run
        self._membership = run.membership
        self._has_hook = False  # on any rank
        self._is_starting = False
        self._replicas_differ = False
        self._random: dict[str, Any] | None = None
        self._loaded: Assigned = []  # by `on_load_checkpoint`
        self._resuming: ScriptAttributes | None = None  # from the start of a resumed fit to that of its first epoch
        self._while_resuming = run.closing.enter_context(ExitStack())
        self._while_loading = run.closing.enter_context(ExitStack())
        epoch_hooks.around_loading(trainer, self._while_loading, self._load)

    def _load(self, owner: object, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with ExitStack() as watching:
            attributes = ScriptAttributes([owner], watching)
            hook(*args, **kwargs)
        self._loaded += attributes.assigned()

    def begin_fit(self, has_hook: bool, has_own_state: bool) -> None:
        """Wrap Lightning's method.

        Args:
            has_hook: whether the script has the hook on any rank.
            has_own_state: whether each rank continues from its own replica.
        """
        self._while_loading.close()
        self._has_hook = has_hook
        self._replicas_differ = has_own_state
        if has_own_state:
            self._random = interruptions.loaded_entry(self._trainer, _KEY)
        if has_hook and self._trainer.ckpt_path is not None and not self._membership.joining:
            self._resuming = ScriptAttributes(epoch_hooks.script_objects(self._trainer), self._while_resuming)
        methods.wrap_epoch_start(self._trainer, self._run.closing, self._start)

    def loop_state(self) -> dict[str, Any]:
        """Return the entries with which a resumed epoch's hook draws the same random numbers."""
        return {} if self._random is None else {_KEY: self._random}

    def requesting_loaders(self) -> AbstractContextManager[None]:
        """Return the context in which Lightning requests the training loaders."""
        return self._showing_consensus() if epoch_hooks.reloads_by_hook(self._trainer) else nullcontext()

    def after_loading(self) -> None:
        """Note the random states; Lightning calls the hook next."""
        if self._has_hook and self._is_starting:
            self._random = rng_state(with_gpus=False)

    def _start(self, start: Callable[[], None]) -> None:
        if self._run.context is not None:
            self._run.context.end()  # a hook may run a loop of its own, as the learning-rate finder does
        epoch_hooks.start_next_epoch_as_usual(self._trainer)
        if epoch_hooks.is_skipped(self._trainer):
            start()
            with self._membership.starting_epoch():
                self._continue_epoch()
            self._end_resume()
        else:
            self._end_resume()
            showing = self._showing_consensus() if self._has_hook else nullcontext()
            with self._membership.starting_epoch(), showing, changed(self, _is_starting=True):
                start()
            if not self._replicas_differ and not self._membership.joining:
                self._run.exchange.after_first_hooks()
        self._replicas_differ = True

    def _end_resume(self) -> Assigned:
        """Return the attributes that the script has assigned since the fit began, if it has resumed."""
        resuming, self._resuming = self._resuming, None
        self._while_resuming.close()
        return [] if resuming is None else resuming.assigned()

    def _continue_epoch(self) -> None:
        membership = self._membership
        if membership.joining:
            self.repeat()
            epoch_hooks.end_restart(self._trainer)
            return
        trains = epoch_hooks.has_batches_left(self._trainer)
        if self._replicas_differ:  # then so may their shards, and the hook may have collectives
            trains = any(membership.collect(trains, "the start of a resumed epoch"))
        if trains:
            self.repeat()

    def repeat(self) -> None:
        """Run the hook of the current epoch again, and keep the state that has its changes already; a collective."""
        with ExitStack() as stack:
            stack.enter_context(changed(self, is_repeated=True))
            if self._has_hook:
                stack.enter_context(self._showing_consensus())
            if self._has_hook or epoch_hooks.callbacks(self._trainer):
                stack.enter_context(keeping_loaded_state(self._trainer, self._loaded))
            stack.enter_context(keeping_restored_values(self._end_resume()))
            if self._random is not None:
                restore_rng_state(self._random)
            epoch_hooks.call_hook(self._trainer, self._try_hook)

    def _try_hook(self, hook: Callable[..., None], *args: Any) -> None:
        """Call a hook that may need what earlier epochs have left in this process. Its result may be saved anyway."""
        try:
            hook(*args)
        except Exception:
            self._membership.check()
            log.warning(
                "`on_train_epoch_start` has failed when it ran again for the resumed epoch, which continues with the"
                " checkpoint's state. Attributes that the hook sets may be missing.",
                exc_info=True,
            )

    @contextmanager
    def _showing_consensus(self) -> Iterator[None]:
        context = self._run.context
        if context is None or context.consensus.holds or self._membership.joining or not self._replicas_differ:
            yield
            return
        reason = "the hooks that start an epoch"
        self._membership.barrier(reason)
        with postponing_modes(self._trainer), context.showing(reason):
            yield
