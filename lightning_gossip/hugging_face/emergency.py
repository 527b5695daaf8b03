"""The emergency checkpoint (:mod:`lightning_gossip.saves.emergency`) of Hugging Face's ``Trainer``.

It is a folder with the files of ``checkpoint-N``, under a name that ``save_total_limit`` does not rotate away.
"""

from __future__ import annotations

import dataclasses
import json
import os
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import Trainer, TrainerControl, TrainerState
from transformers.trainer import OPTIMIZER_NAME, SCALER_NAME, SCHEDULER_NAME, TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState

from lightning_gossip.host.attributes import changed
from lightning_gossip.hugging_face.settings import ALONE, changed_process_state
from lightning_gossip.saves.emergency import EmergencyCheckpoint


def save_emergency(trainer: Trainer, run_id: str, counts_as_last: bool) -> None:
    """Save this process's model, optimizer and progress in ``output_dir``, without collectives."""
    EmergencyCheckpoint(
        directory=str(trainer.args.output_dir),
        run_id=run_id,
        how_to_resume="trainer.train(resume_from_checkpoint={!r})".format,
        counts_as_last=counts_as_last,
        step_in=step_in,
    ).save(trainer.state.global_step, partial(_write, trainer))


def step_in(folder: str) -> int | None:
    """Return the step of a checkpoint; None unless it is complete."""
    try:
        return int(json.loads(Path(folder, TRAINER_STATE_NAME).read_text())["global_step"])
    except (OSError, ValueError):
        return None


def exported_state(trainer: Trainer, control: TrainerControl) -> TrainerState:
    """Return the Trainer's state, with the current states of its callbacks and of ``control``."""
    callbacks = [*trainer.callback_handler.callbacks, control]
    exported: Any = [callback for callback in callbacks if isinstance(callback, ExportableState)]
    return dataclasses.replace(trainer.state, stateful_callbacks=exported)


def _write(trainer: Trainer, path: str) -> None:
    parent = os.path.dirname(path)
    os.makedirs(parent, exist_ok=True)
    with TemporaryDirectory(dir=parent, prefix=".emergency-") as temporary:
        folder = Path(temporary, "new")
        with changed_process_state(trainer, process_index=0, local_process_index=0, **ALONE), ExitStack() as stack:
            model: Any = trainer.model
            for module in model.modules():  # in a process group, transformers 5 writes weights only on rank 0
                if hasattr(type(module), "should_save_on_this_rank"):
                    stack.enter_context(changed(module, should_save_on_this_rank=lambda is_main_process: True))
            type(trainer).save_model(trainer, str(folder), True)  # the instance's method builds the consensus model
        parts = {
            OPTIMIZER_NAME: trainer.optimizer,
            SCHEDULER_NAME: trainer.lr_scheduler,
            SCALER_NAME: trainer.accelerator.scaler,
        }
        for name, part in parts.items():
            if part is not None:
                torch.save(part.state_dict(), folder / name)
        exported_state(trainer, TrainerControl()).save_to_json(str(folder / TRAINER_STATE_NAME))
        if os.path.exists(path):  # of an earlier step of this run
            os.rename(path, Path(temporary, "old"))
        folder.rename(path)
