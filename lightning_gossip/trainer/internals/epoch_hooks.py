"""Access to Lightning's internals for the hooks that start an epoch. Written for, and tested with, lightning 2.6.6."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import nn

from lightning_gossip.trainer.internals import hooks, loaders
from lightning_gossip.trainer.internals.names import call, is_overridden, pl
from lightning_gossip.trainer.internals.patches import around, assign

HOOK = "on_train_epoch_start"


def callbacks(trainer: pl.Trainer) -> list[pl.Callback]:
    """Return the callbacks that have the hook, except for the progress bar."""
    return [each for each in hooks.callbacks_with(trainer, HOOK) if each is not trainer.progress_bar_callback]


def script_has_hook(trainer: pl.Trainer) -> bool:
    """Whether the script's own code runs in the hook. Lightning's callbacks derive no data from the weights."""
    of_callbacks = any(hooks.is_of_script(each, HOOK) for each in callbacks(trainer))
    return of_callbacks or is_overridden(HOOK, trainer.lightning_module)


def reloads_by_hook(trainer: pl.Trainer) -> bool:
    """Whether the script's ``train_dataloader`` is called again in later epochs."""
    return vars(trainer)["reload_dataloaders_every_n_epochs"] > 0 and trainer.fit_loop._data_source.is_module()


def start_next_epoch_as_usual(trainer: pl.Trainer) -> None:
    """After a checkpoint of an epoch's last batch, Lightning goes on to the next epoch, and would skip its hook too."""
    epochs: Any = trainer.fit_loop.epoch_progress.total
    if is_skipped(trainer) and epochs.started == epochs.processed:
        trainer.fit_loop.reset_restart_stage()


def is_skipped(trainer: pl.Trainer) -> bool:
    """Whether Lightning skips the hook, because the checkpoint is from within this epoch."""
    return trainer.fit_loop.restarted_mid_epoch


def has_batches_left(trainer: pl.Trainer) -> bool:
    """Whether this rank still trains in the epoch that it resumes."""
    return loaders.is_in_step(trainer) or not trainer.fit_loop.epoch_loop.batch_progress.is_last_batch


def call_hook(trainer: pl.Trainer, wrapper: Callable[..., None]) -> None:
    """Call the hook of the callbacks and of the module as Lightning does, each through ``wrapper(hook, …)``."""
    with ExitStack() as patches:
        for owner in (*callbacks(trainer), trainer.lightning_module):
            around(patches, owner, HOOK, wrapper)
        call._call_callback_hooks(trainer, HOOK)
        call._call_lightning_module_hook(trainer, HOOK)


def end_restart(trainer: pl.Trainer) -> None:
    """Let a joined epoch end as that of the other ranks does. ``ReduceLROnPlateau`` would miss its end."""
    assign(trainer.fit_loop, _restarting=False)


def note_loaded_attributes(trainer: pl.Trainer, closing: ExitStack, note: Callable[[object, set[str]], None]) -> None:
    """Call ``note`` with each object whose attributes an ``on_load_checkpoint`` assigns, and their names."""

    def load(owner: object, hook: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        before = [(holder, dict(vars(holder))) for holder in _holders(owner)]
        hook(*args, **kwargs)
        for holder, values in before:
            if names := {name for name, now in vars(holder).items() if name not in values or values[name] is not now}:
                note(holder, names)

    owners: list[object] = [*hooks.callbacks_with(trainer, "on_load_checkpoint")]
    if is_overridden("on_load_checkpoint", trainer.lightning_module):
        owners.append(trainer.lightning_module)
    for owner in owners:
        around(closing, owner, "on_load_checkpoint", partial(load, owner))


def _holders(owner: object) -> list[object]:
    """Return a module with its layers, or a callback, and the objects that their attributes refer to."""
    layers: list[object] = [*owner.modules()] if isinstance(owner, nn.Module) else [owner]
    values = (value for layer in layers for value in vars(layer).values() if not isinstance(value, pl.Trainer))
    return [*layers, *(value for value in values if type(getattr(value, "__dict__", None)) is dict)]
