"""Makes up for the validation and its checkpoint that an interruption has cut off.

The emergency checkpoint continues after them, because Lightning resumes correctly from few other states. Other hooks at
the end of that epoch do not run, since they may need the outputs of its batches. Written for, and tested with,
lightning 2.6.6.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from copy import deepcopy
from typing import Any, TypedDict

import torch

from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.internals import counters, loaders
from lightning_gossip.trainer.internals.names import ModelCheckpoint, pl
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
    known = trainer._logger_connector._callback_metrics  # the public property would reduce them over the ranks
    metrics = {name: value.item() for name, value in known.items() if torch.is_tensor(value) and value.numel() == 1}
    return Missed(validation=bool(validation), epoch_end=bool(epoch_end), metrics=metrics)


def loaded_loop_state(trainer: pl.Trainer) -> dict[str, Any]:
    """Return the position in the checkpoint that is being loaded."""
    return deepcopy(trainer._checkpoint_connector._loaded_checkpoint["loops"]["fit_loop"])


def make_up(trainer: pl.Trainer, missed: Missed, loop_state: Mapping[str, Any]) -> None:
    """Validate and save under the epoch and step of the interruption; called on all ranks before the first batch."""
    loop, back = trainer.fit_loop.epoch_loop, int(missed["epoch_end"])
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


def run_training_hooks(trainer: pl.Trainer) -> None:
    """Start and end a run that has no batch left, which Lightning skips with all its hooks."""
    trainer.fit_loop.reset()
    trainer.fit_loop.on_run_start()
    trainer.fit_loop.on_run_end()
