"""The start of an epoch: ``train_dataloader`` if it is called again, and ``on_train_epoch_start``.

**These hooks see the consensus model** (:mod:`.window`), so that all ranks derive the same labels or samples from it.

**A resumed epoch does not run the hook again**, as in Lightning. It borrows the numbers that the hook has set
(:mod:`.hook_results`). **A rank that joins runs the hook**, because its donor's results may be those of another rank.
"""

import logging
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

from lightning_gossip.exchange.run import Run
from lightning_gossip.formats.checkpoints import HOOK_VALUES, hook_numbers
from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.epochs.hook_results import HookResults, SavedResults, without_numbers
from lightning_gossip.trainer.epochs.loaded_state import keeping_loaded_state
from lightning_gossip.trainer.epochs.script_attributes import DATA
from lightning_gossip.trainer.epochs.window import EpochWindow, Phase
from lightning_gossip.trainer.internals import epoch_hooks, hooks, interruptions, methods
from lightning_gossip.trainer.internals.names import pl

log = logging.getLogger(__name__)

_KEY = "hook_numbers"
"""Key of the :class:`SavedResults` in the state of Lightning's epoch loop."""


class EpochStart:
    """Runs the start of each epoch of one rank's ``fit``.

    Args:
        iterate_again: replaces the iterator of the training loaders.

    Attributes:
        is_catching_up: whether this rank runs the hook of an epoch that it joins.
        window: shows the consensus model to the hooks; :meth:`begin_fit` sets it.
    """

    window: EpochWindow

    def __init__(self, trainer: pl.Trainer, run: Run, iterate_again: Callable[[], None]) -> None:
        self.is_catching_up = False
        self._trainer = trainer
        self._run = run
        self._membership = run.membership
        self._iterate_again = iterate_again
        self._results = HookResults(trainer)
        self._saved: SavedResults | None = None  # from loading a checkpoint until the first epoch begins
        self._has_own_state = False

    def begin_fit(self, window: EpochWindow, has_own_state: bool) -> None:
        """Wrap Lightning's method; ``has_own_state``: whether each rank continues from its own replica."""
        self.window = window
        self._has_own_state = has_own_state
        if has_own_state:
            window.resume()
        loaded = partial(interruptions.loaded_entry, self._trainer)
        self._saved = loaded(_KEY) or hook_numbers(loaded(HOOK_VALUES))
        if hooks.is_resuming(self._trainer) and not self._membership.joining:
            # all ranks or none, because a number may decide which parameters train, or which collectives are called
            is_partial = self._saved is not None and self._saved["is_partial"]
            if any(self._membership.collect(is_partial, "the record of the epoch's start")) and self._saved:
                self._saved = without_numbers(self._saved)
        methods.wrap_epoch_start(self._trainer, self._run.closing, self._start)

    def loop_state(self) -> dict[str, Any]:
        """Return the entries that a checkpoint needs to continue this epoch."""
        if self.window.phase is Phase.ENDING or not epoch_hooks.has_hook(self._trainer):
            return {}
        return {_KEY: self._saved or self._results.state_dict()}

    def before_iterator(self) -> None:
        """Lend the data of a resumed epoch the hook's numbers, before workers copy it."""
        if self._saved is not None and epoch_hooks.has_batches_left(self._trainer) and not self._membership.joining:
            self._results.lend(self._saved, DATA)

    def after_iterator(self) -> None:
        """Let ``on_train_start`` find the script's own values, so that those which it sets outlast the loan."""
        if self._saved is not None and hooks.script_has(self._trainer, "on_train_start"):
            self._results.take_back()

    def _start(self, start: Callable[[], None]) -> None:
        epoch_hooks.start_next_epoch_as_usual(self._trainer)
        if not epoch_hooks.is_skipped(self._trainer):
            self._begin_epoch(start)
        else:
            start()
            self.window.close()  # a hook may run a loop of its own, as the learning-rate finder does
            if self._membership.joining:
                self._catch_up()
            else:
                self.resume()
        self.window.begin_batches()

    def _begin_epoch(self, start: Callable[[], None]) -> None:
        self._saved = None
        with self._membership.starting_epoch():
            self.window.before_start_hooks()
            with self._results.recording():
                start()
            self.window.close()
        if epoch_hooks.has_early_iterator(self._trainer) and self._results.concern_data():
            self._iterate_again()
        if self.window.phase is Phase.FIRST and not self._membership.joining:
            self._run.exchange.after_first_hooks()

    def resume(self) -> None:
        """Continue an epoch whose hook has run before the checkpoint."""
        trainer = self._trainer
        saved, self._saved = self._saved, None
        epoch_hooks.start_progress_bar(trainer)
        for averager in epoch_hooks.weight_averagers(trainer):
            with keeping_loaded_state(trainer):
                averager.on_train_epoch_start(trainer, trainer.lightning_module)
        if saved is None:
            if hooks.script_has(trainer, epoch_hooks.HOOK):
                self._warn("The checkpoint has no record of the attributes that it has set.")
            return
        self._results.lend(saved)
        if lacking := self._results.names(of_numbers=False):
            advice = "Keep that in a buffer, or set it in `on_train_start` too."
            self._warn(f"The checkpoint lacks what it has set in {_listed(lacking)}. {advice}")
        if not self._has_own_state and (names := self._results.names(of_numbers=True)):
            self._warn(f"All ranks get one rank's values of what it has set: {_listed(names)}.")

    def _warn(self, consequence: str) -> None:
        if self._trainer.is_global_zero:
            log.warning("`on_train_epoch_start` does not run again in the resumed epoch. %s", consequence)

    def _catch_up(self) -> None:
        """Run the hook of the epoch that this rank joins, and keep the state that has its changes already."""
        trainer = self._trainer
        saved, self._saved = self._saved, None
        with (
            self._membership.starting_epoch(),
            changed(self, is_catching_up=True),
            keeping_loaded_state(trainer) if epoch_hooks.has_hook(trainer) else nullcontext(),
            self._results.recording(),
            nullcontext() if saved is None else self._results.keeping_restored(saved),
        ):
            epoch_hooks.call_hook(trainer, self._try_hook)
        epoch_hooks.end_restart(trainer)

    def _try_hook(self, hook: Callable[..., None], *args: Any) -> None:
        """Call a hook that may need what earlier epochs have left in this process. Its result may be copied anyway."""
        try:
            hook(*args)
        except Exception:
            self._membership.check()
            log.warning(
                "`on_train_epoch_start` has failed on the joining rank, which continues with its donor's state."
                " Attributes that the hook sets may be missing.",
                exc_info=True,
            )


def _listed(names: list[str], most: int = 10) -> str:
    shown = ", ".join(f"`{name}`" for name in names[:most])
    return shown if len(names) <= most else f"{shown} and {len(names) - most} more"
