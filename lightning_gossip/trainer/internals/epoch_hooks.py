"""Access to Lightning's internals for the hooks that start an epoch. Written for, and tested with, lightning 2.6.6."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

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
    """Call the hook of the callbacks and of the module as Lightning does, each through ``wrapper(hook, …)``.

    The learning-rate finder is left out. Its result is in the optimizer, and its loop would end the resume.
    """
    with ExitStack() as patches:
        for owner in (*callbacks(trainer), trainer.lightning_module):
            is_finder = isinstance(owner, pl.callbacks.LearningRateFinder)
            around(patches, owner, HOOK, (lambda *_: None) if is_finder else wrapper)
        call._call_callback_hooks(trainer, HOOK)
        call._call_lightning_module_hook(trainer, HOOK)


def end_restart(trainer: pl.Trainer) -> None:
    """Let a joined epoch end as that of the other ranks does. ``ReduceLROnPlateau`` would miss its end."""
    assign(trainer.fit_loop, _restarting=False)


def around_loading(trainer: pl.Trainer, closing: ExitStack, wrapper: Callable[..., None]) -> None:
    """Call each ``on_load_checkpoint`` of the module and the callbacks through ``wrapper(owner, hook, …)``."""
    owners: list[object] = [*hooks.callbacks_with(trainer, "on_load_checkpoint")]
    if is_overridden("on_load_checkpoint", trainer.lightning_module):
        owners.append(trainer.lightning_module)
    for owner in owners:
        around(closing, owner, "on_load_checkpoint", partial(wrapper, owner))


def script_objects(trainer: pl.Trainer) -> list[object]:
    """Return the module, the DataModule, and the callbacks in which the hook is the script's own."""
    own = [each for each in callbacks(trainer) if hooks.is_of_script(each, HOOK)]
    return [each for each in (trainer.lightning_module, vars(trainer).get("datamodule"), *own) if each is not None]
