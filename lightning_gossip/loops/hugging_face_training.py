"""One training of Hugging Face's ``Trainer`` as a replica among others, for :class:`~.hugging_face.ReplicaCallback`."""

from __future__ import annotations

import dataclasses
import json
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.distributed as dist
from accelerate import PartialState
from accelerate.utils import DistributedType
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from transformers import Trainer
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState

from lightning_gossip.loops.replicas import Replicas
from lightning_gossip.replica.models import take

log = logging.getLogger(__name__)

ALONE = {"num_processes": 1, "distributed_type": DistributedType.NO}
"""What accelerate knows about the processes of the run if this one is alone."""


class Training:
    """One training of a ``Trainer`` as a replica among others.

    Accelerate knows the number of processes then, but not that they can communicate. So the Trainer divides the
    training data, and lets only process 0 write files, but it does not wrap the model in DDP, nor gather values for its
    logs.

    Args:
        trainer: trains the replica.
        rank, world_size: of this process.
        make: creates the replicas, from the module and a function ``state``.

    Attributes:
        replicas: of the model.
    """

    def __init__(self, trainer: Trainer, rank: int, world_size: int, make: Callable[..., Replicas]) -> None:
        self._trainer, self._rank, self._world_size = trainer, rank, world_size
        self._known = {name: getattr(trainer.accelerator.state, name) for name in ALONE}
        self._step, self._start = ExitStack(), ExitStack()
        self._checkpoint: str | None = None
        self._holds_consensus = False
        self._module: Any = trainer.model
        self.replicas = make(self._module, state=self._state_to_join, on_heal=self._reset_optimizer)

    def run(self, train: Callable[..., Any], resume_from_checkpoint: str | None = None, **kwargs: Any) -> Any:
        """Call ``train``, the Trainer's loop. If this process joins others, it resumes where they are."""
        self._checkpoint = resume_from_checkpoint
        with (
            self.replicas,
            changed(self._trainer.args, average_tokens_across_devices=False),
            knows(self._trainer, num_processes=self._world_size, distributed_type=DistributedType.NO),
            shares_gradients(self._trainer, self.replicas.replica_group),
            self._step,
            self._start,
        ):
            if self.replicas.given is not None:
                position = self.replicas.given["position"]
                resume_from_checkpoint = self._start.enter_context(resumable(self._trainer, position))
            return train(resume_from_checkpoint=resume_from_checkpoint, **kwargs)

    def restore(self) -> None:
        """Continue from this process's own state, once the Trainer has resumed with what all have in common."""
        self._start.close()
        self._follow_first()
        if self.replicas.given is not None:
            self._load_progress(self.replicas.given["progress"])
        elif self._checkpoint is not None:
            self._load(self._file(self._checkpoint))

    # -- steps --------------------------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Begin a step of the replicas."""
        self._step.enter_context(self.replicas.step())

    def end_step(self) -> None:
        """End the step, if one has begun."""
        self._step.close()

    # -- the consensus model ------------------------------------------------------------------------------------------

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Let the model be the consensus model within the context, which may be nested."""
        if self._holds_consensus:
            yield
            return
        with self.replicas.consensus(), changed(self, _holds_consensus=True):
            self._follow_first()
            yield

    @contextmanager
    def evaluation(self) -> Iterator[None]:
        """Return a context for an evaluation, which all processes share if they have a process group."""
        # a schedule-free optimizer computes the weights to evaluate from this replica's; the Trainer calls it too late
        getattr(self._trainer.optimizer, "eval", lambda: None)()
        with self.consensus(), knows(self._trainer, **self._known):
            try:
                yield
            except RuntimeError:
                self.replicas.check()
                raise

    def end(self) -> None:
        """Give all processes the consensus model, or the best model if the Trainer has loaded it."""
        has_best = self._trainer.args.load_best_model_at_end and self._trainer.state.best_model_checkpoint is not None
        if self.replicas.gather(has_best)[0]:
            self.replicas.adopt_first()
        else:
            self.replicas.adopt_consensus()

    def _follow_first(self) -> None:
        """Give the duties of process 0, such as writing files, to the first member: process 0 may have been lost."""
        first = self.replicas.members[0]
        tell(self._trainer, process_index={first: 0, 0: first}.get(self._rank, self._rank))
        self._trainer.state.is_world_process_zero = self._trainer.is_world_process_zero()

    # -- the state of this process ------------------------------------------------------------------------------------

    def save(self, folder: str) -> None:
        """Save what differs between processes, beside the Trainer's own files."""
        file = self._file(folder)
        file.parent.mkdir(parents=True, exist_ok=True)
        trained = {name: p.detach() for name, p in self._module.named_parameters() if p.requires_grad}
        state = {
            "module": trained | dict(self._module.named_buffers()),
            "progress": {} if self._trainer.args.should_save else self._progress(),  # then the Trainer saves it
            "replicas": self.replicas.state_dict(),
        }
        torch.save(state, file)

    def _load(self, file: Path) -> None:
        if not all(self.replicas.gather(file.exists())):
            log.warning("%s lacks states of replicas. All continue from the consensus model.", file.parent)
            return
        state = torch.load(file, map_location="cpu", weights_only=True)
        take(self._module, state["module"])
        self._load_progress(state["progress"])
        self.replicas.load_state_dict(state["replicas"])

    def _file(self, folder: str) -> Path:
        return Path(folder, f"replica_{self._rank}_of_{self._world_size}.pt")

    def _parts(self) -> dict[str, Any]:
        trainer = self._trainer
        parts = {
            "optimizer": trainer.optimizer,
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,
        }
        return {name: part for name, part in parts.items() if part is not None}

    def _progress(self) -> dict[str, Any]:
        return {name: part.state_dict() for name, part in self._parts().items()}

    def _reset_optimizer(self) -> None:
        self._parts()["optimizer"].state.clear()

    def _load_progress(self, progress: Mapping[str, Any]) -> None:
        for name, state in progress.items():
            self._parts()[name].load_state_dict(state)

    def _state_to_join(self) -> dict[str, Any]:
        trainer = self._trainer
        callbacks = [*trainer.callback_handler.callbacks, trainer.control]
        exported: Any = [callback for callback in callbacks if isinstance(callback, ExportableState)]
        position = dataclasses.asdict(dataclasses.replace(trainer.state, stateful_callbacks=exported))
        return {"progress": self._progress(), "position": json.dumps(position)}


# -- settings of the Trainer ------------------------------------------------------------------------------------------


@contextmanager
def resumable(trainer: Trainer, position: str) -> Iterator[str]:
    """Return a folder from which ``trainer`` resumes at ``position``, with the states of its callbacks."""
    with TemporaryDirectory() as folder, changed(trainer.args, restore_callback_states_from_checkpoint=True):
        Path(folder, TRAINER_STATE_NAME).write_text(position)
        yield folder


@contextmanager
def shares_gradients(trainer: Trainer, group: dist.ProcessGroup | None) -> Iterator[None]:
    """Wrap the model in DDP within the context, to average gradients over ``group``; None for no group."""
    if group is None:
        yield
        return
    accelerator = trainer.accelerator
    prepare_model, handler = accelerator.prepare_model, accelerator.ddp_handler
    options = {} if handler is None else handler.to_kwargs()

    def prepare(model: nn.Module, *args: Any, evaluation_mode: bool = False, **kwargs: Any) -> nn.Module:
        prepared: nn.Module = prepare_model(model, *args, evaluation_mode=evaluation_mode, **kwargs)
        return prepared if evaluation_mode else DistributedDataParallel(prepared, process_group=group, **options)

    with (
        changed(trainer, model_wrapped=trainer.model_wrapped),  # the group ends with this training
        changed(accelerator, prepare_model=prepare, no_sync=lambda model: model.no_sync()),
    ):
        yield


@contextmanager
def knows(trainer: Trainer, **values: Any) -> Iterator[None]:
    """Change what accelerate knows about the processes within the context."""
    before = {name: getattr(trainer.accelerator.state, name) for name in values}
    tell(trainer, **values)
    try:
        yield
    finally:
        tell(trainer, **before)


def tell(trainer: Trainer, **values: Any) -> None:
    """Change what accelerate knows about the processes. It keeps two records."""
    for state in (PartialState(), trainer.accelerator.state):
        for name, value in values.items():
            setattr(state, name, value)


@contextmanager
def changed(target: Any, **values: Any) -> Iterator[None]:
    """Change attributes of ``target`` within the context."""
    before = {name: getattr(target, name) for name in values}
    try:
        for name, value in values.items():
            setattr(target, name, value)
        yield
    finally:
        for name, value in before.items():
            setattr(target, name, value)
