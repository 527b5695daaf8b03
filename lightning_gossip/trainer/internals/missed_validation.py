"""Makes up for the last validation of a run, and for its checkpoint, if an interruption has cut them off.

An emergency checkpoint continues after its validation, because Lightning resumes correctly from few other states. While
batches are left, that validation stays skipped: its hooks may need what training hooks have set, and callbacks may have
counted it already. Written for, and tested with, lightning 2.6.6.
"""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from copy import deepcopy
from typing import Any, TypedDict

import torch

from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.internals import counters, loaders, results
from lightning_gossip.trainer.internals.names import ModelCheckpoint, Timer, pl
from lightning_gossip.trainer.internals.patches import patch


class Missed(TypedDict):
    """What was due after the last batch, with the metrics of that moment, which callbacks may monitor."""

    validation: bool
    epoch_end: bool
    metrics: dict[str, float]


def find_missed(trainer: pl.Trainer, is_validated: bool) -> Missed | None:
    """Return what an interrupted ``fit`` has not completed; ``is_validated``: whether it has begun a validation."""
    epochs: Any = trainer.fit_loop.epoch_progress.current
    if epochs.started == epochs.completed or loaders.is_in_step(trainer) or not counters.counts_of(trainer).batches:
        return None
    epoch_end = epochs.processed > epochs.completed or counters.is_last_batch(trainer)
    if is_validated:  # a complete one is repeated for the checkpoint, because this replica is not the validated model
        validation = trainer.validating or epoch_end
    elif epoch_end and counters.validates_by_fraction(trainer):  # the other ranks may have had more batches
        validation = counters.validates_in_epoch(trainer)
    else:
        validation = trainer.fit_loop.epoch_loop._should_check_val_fx(loaders.fetcher_of(trainer))
    if not (validation or epoch_end):
        return None
    return Missed(validation=bool(validation), epoch_end=bool(epoch_end), metrics=results.callback_metrics(trainer))


def is_out_of_patience(trainer: pl.Trainer) -> bool:
    """Whether the last check of an ``EarlyStopping`` has ended the run, which Lightning does not save.

    ``trainer.should_stop`` cannot tell, because scripts also set it in their SIGTERM handlers.
    """
    stoppers = counters.callbacks_of(trainer, pl.callbacks.EarlyStopping)
    return any(stopper.wait_count >= max(stopper.patience, 1) for stopper in stoppers)


def has_batches_left(trainer: pl.Trainer, epochs: int) -> bool:
    """Whether the run would train on after so many ``epochs``, by its limits of steps, epochs and time."""
    is_late = any((timer.time_remaining() or 0) < 0 for timer in counters.callbacks_of(trainer, Timer))
    return not (is_late or 0 <= trainer.max_steps <= trainer.global_step or 0 <= (trainer.max_epochs or 0) <= epochs)


def loaded_loop_state(trainer: pl.Trainer) -> dict[str, Any]:
    """Return the position in the checkpoint that is being loaded."""
    return deepcopy(trainer._checkpoint_connector._loaded_checkpoint["loops"]["fit_loop"])


def make_up(
    trainer: pl.Trainer, missed: Missed | None, loop_state: Mapping[str, Any], start_epoch: Callable[[], None]
) -> None:
    """Start, validate and end a run that has no batch left, which Lightning skips with all its hooks; a collective."""
    trainer.fit_loop.reset()
    trainer.fit_loop.on_run_start()
    epochs: Any = trainer.fit_loop.epoch_progress.current
    if epochs.started:
        with changed(epochs, processed=epochs.started - 1, completed=epochs.started - 1):
            start_epoch()
    if missed is not None:
        _validate_and_save(trainer, missed, loop_state)
    trainer.fit_loop.on_run_end()


def _validate_and_save(trainer: pl.Trainer, missed: Missed, loop_state: Mapping[str, Any]) -> None:
    """Use the epoch and step of the interruption. Other hooks at the epoch's end may need the outputs of batches."""
    loop = trainer.fit_loop.epoch_loop
    back = int(missed["epoch_end"])
    known = trainer._logger_connector._callback_metrics
    known.update(
        {name: torch.tensor(value, device=trainer.strategy.root_device) for name, value in missed["metrics"].items()}
    )
    with (
        changed(trainer.fit_loop.epoch_progress.current, completed=trainer.current_epoch - back),
        changed(loop, _batches_that_stepped=loop._batches_that_stepped - back),
        changed(loop.val_loop, _has_run=False),
        ExitStack() as patches,
    ):
        # the new checkpoint resumes where the emergency checkpoint does
        patch(patches, trainer.fit_loop, "state_dict", lambda: dict(loop_state))
        if missed["validation"] and trainer.enable_validation:
            counters.run_validation(trainer)
        for saver in counters.callbacks_of(trainer, ModelCheckpoint) if missed["epoch_end"] else ():
            if saver.monitor in (None, "epoch", "step", *trainer.callback_metrics):
                saver.on_train_epoch_end(trainer, trainer.lightning_module)
