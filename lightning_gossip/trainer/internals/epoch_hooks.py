"""Access to Lightning's internals for the hooks between two epochs. Written for, and tested with, lightning 2.6.6."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NamedTuple

from lightning_gossip.trainer.internals import hooks, loaders
from lightning_gossip.trainer.internals.counters import callbacks_of
from lightning_gossip.trainer.internals.names import call, is_overridden, pl
from lightning_gossip.trainer.internals.patches import around, assign, before

HOOK = "on_train_epoch_start"


class Readers(NamedTuple):
    """Whether a script may use the weights in ``on_train_epoch_end``, in the hook, and in ``train_dataloader``."""

    at_end: bool = False
    at_start: bool = False
    in_reload: bool = False


def callbacks(trainer: pl.Trainer) -> list[pl.Callback]:
    """Return the callbacks that have the hook, except for the progress bar."""
    return [each for each in hooks.callbacks_with(trainer, HOOK) if each is not trainer.progress_bar_callback]


def only_logs(callback: pl.Callback) -> bool:
    """Whether training depends on nothing that this callback's hook sets."""
    return type(callback) is pl.callbacks.LearningRateMonitor


def has_hook(trainer: pl.Trainer) -> bool:
    """Whether the module has the hook, or one of the :func:`callbacks` that does more than to log."""
    return not all(map(only_logs, callbacks(trainer))) or is_overridden(HOOK, trainer.lightning_module)


def reading_hooks(trainer: pl.Trainer) -> Readers:
    """Return which hooks may use the weights. Of Lightning's callbacks, only pruning derives anything from them."""
    prunes = bool(callbacks_of(trainer, pl.callbacks.ModelPruning))
    at_end = prunes or hooks.script_has(trainer, "on_train_epoch_end")
    return Readers(at_end, hooks.script_has(trainer, HOOK), reloads_by_hook(trainer))


def reloads_by_hook(trainer: pl.Trainer) -> bool:
    """Whether the script's ``train_dataloader`` is called again in later epochs."""
    return vars(trainer)["reload_dataloaders_every_n_epochs"] > 0 and trainer.fit_loop._data_source.is_module()


def modes_for_training(trainer: pl.Trainer) -> dict[str, bool]:
    """Within a validation, return the flags ``training`` that Lightning gives back to the layers after it, by name."""
    return dict(trainer.fit_loop.epoch_loop.val_loop._module_mode.mode) if trainer.validating else {}


def start_next_epoch_as_usual(trainer: pl.Trainer) -> None:
    """After a checkpoint of an epoch's last batch, Lightning goes on to the next epoch, and would skip its hook too."""
    epochs: Any = trainer.fit_loop.epoch_progress.total
    if is_skipped(trainer) and epochs.started == epochs.processed:
        trainer.fit_loop.reset_restart_stage()


def is_skipped(trainer: pl.Trainer) -> bool:
    """Whether Lightning skips the hook, because the checkpoint is from within this epoch."""
    return trainer.fit_loop.restarted_mid_epoch


def is_in_epoch(trainer: pl.Trainer) -> bool:
    """Whether the hooks that start an epoch have run, and those that end it have not begun."""
    epochs: Any = trainer.fit_loop.epoch_progress.current
    return bool(epochs.started > epochs.processed)


def has_batches_left(trainer: pl.Trainer) -> bool:
    """Whether the checkpoint is from within an epoch in which this rank still trains."""
    is_last = trainer.fit_loop.epoch_loop.batch_progress.is_last_batch and not loaders.is_in_step(trainer)
    return is_in_epoch(trainer) and not is_last


def has_early_iterator(trainer: pl.Trainer) -> bool:
    """Whether Lightning has created this epoch's iterator before the hook, as it does after a resume alone."""
    return trainer.current_epoch > 0 and trainer.fit_loop.is_resuming


def before_hooks(trainer: pl.Trainer, closing: ExitStack, function: Callable[[], object]) -> None:
    """Call ``function`` before the first hook, after Lightning has loaded the data and set the samplers' epoch."""
    first, *_ = *callbacks(trainer), trainer.lightning_module
    before(closing, first, HOOK, function)


def call_hook(trainer: pl.Trainer, wrapper: Callable[..., None]) -> None:
    """Call the hook of the callbacks and of the module as Lightning does, each through ``wrapper(hook, …)``.

    The learning-rate finder is left out. Its result is in the optimizer, and its loop would end the resume.
    """
    with ExitStack() as patches:
        for owner in (*callbacks(trainer), trainer.lightning_module):
            is_finder = isinstance(owner, pl.callbacks.LearningRateFinder)
            around(patches, owner, HOOK, (lambda *_: None) if is_finder else wrapper)
        call._call_callback_hooks(trainer, HOOK)
        call._call_lightning_module_hook(trainer, HOOK)


def start_progress_bar(trainer: pl.Trainer) -> None:
    """Give the progress bar the number and the length of a resumed epoch."""
    if (bar := trainer.progress_bar_callback) is not None and not hooks.is_of_script(bar, HOOK):
        bar.on_train_epoch_start(trainer, trainer.lightning_module)


def weight_averagers(trainer: pl.Trainer) -> list[pl.Callback]:
    """Return Lightning's SWA callbacks. They restore their scheduler only in the hook, and average once per epoch."""
    found = callbacks_of(trainer, pl.callbacks.StochasticWeightAveraging)
    return [each for each in found if not hooks.is_of_script(each, HOOK)]


def end_restart(trainer: pl.Trainer) -> None:
    """Let a joined epoch end as that of the other ranks does. ``ReduceLROnPlateau`` would miss its end."""
    assign(trainer.fit_loop, _restarting=False)
