"""The emergency checkpoint (:mod:`lightning_gossip.checkpointing.emergency`) of Hugging Face's ``Trainer``.

It is a folder with the files of ``checkpoint-N``, under a name that ``save_total_limit`` does not rotate away.
"""

import dataclasses
import json
import os
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from transformers import Trainer, TrainerControl, TrainerState
from transformers.trainer import OPTIMIZER_NAME, SCALER_NAME, SCHEDULER_NAME, TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState

from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.checkpointing.emergency import EmergencyCheckpoints
from lightning_gossip.host.attributes import changed
from lightning_gossip.hugging_face.settings import ALONE, changed_process_state

ENTRY_NAME = "replica_emergency.pt"
"""The file with this package's entry, which includes the state of the outer optimizer."""

PRIVATE = "_"
"""``push_to_hub`` uploads everything in ``output_dir`` but ``checkpoint-*`` and names with this prefix."""


def emergency_checkpoints(trainer: Trainer, world_size: int) -> EmergencyCheckpoints:
    """Return the emergency checkpoints in the Trainer's ``output_dir``."""
    return EmergencyCheckpoints(
        directory=lambda: trainer.args.output_dir,
        how_to_resume="trainer.train(resume_from_checkpoint={!r})".format,
        prefix=PRIVATE,
        prefers_regular=os.environ.get("LOCAL_WORLD_SIZE") == str(world_size),
        step_in=step_in,
    )


def step_in(folder: str) -> int | None:
    """Return the step of a checkpoint; None unless it is complete."""
    try:
        return int(json.loads(Path(folder, TRAINER_STATE_NAME).read_text())["global_step"])
    except OSError, ValueError:
        return None


def exported_state(trainer: Trainer, control: TrainerControl) -> TrainerState:
    """Return the Trainer's state, with the current states of its callbacks and of ``control``."""
    callbacks = [*trainer.callback_handler.callbacks, control]
    exported: Any = [callback for callback in callbacks if isinstance(callback, ExportableState)]
    return dataclasses.replace(trainer.state, stateful_callbacks=exported)


def write_emergency(trainer: Trainer, path: str, entry: dict[str, Any]) -> None:
    """Write this process's model, optimizer and progress to the folder ``path``, without collectives."""
    parent = os.path.dirname(path)
    os.makedirs(parent, exist_ok=True)
    with TemporaryDirectory(dir=parent, prefix=f"{PRIVATE}incomplete-") as temporary:
        folder = Path(temporary, "new")
        with changed_process_state(trainer, process_index=0, local_process_index=0, **ALONE), ExitStack() as stack:
            model: Any = trainer.model
            for module in model.modules():  # in a process group, transformers writes weights only on rank 0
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
        torch.save({KEY: entry}, folder / ENTRY_NAME)
        exported_state(trainer, TrainerControl()).save_to_json(str(folder / TRAINER_STATE_NAME))
        if os.path.exists(path):  # of an earlier step of this run
            os.rename(path, Path(temporary, "old"))
        folder.rename(path)
