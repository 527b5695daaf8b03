"""This node's checkpoint directory. Lightning gives every rank the absolute path of rank 0's."""

import os
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from lightning_gossip.checkpointing.disk import local_path, names_in
from lightning_gossip.checkpointing.last import newest
from lightning_gossip.trainer.internals import counters, hooks, methods
from lightning_gossip.trainer.internals.names import _PATH, ModelCheckpoint, pl


class NodeDirectory:
    """Knows where the Trainer's ``ModelCheckpoint`` would save on this node, which may have another user or layout."""

    def __init__(self) -> None:
        self._dirpaths: dict[int, _PATH | None] = {}  # as given on this node, by the `id` of the callback
        self._stand_in: ModelCheckpoint | None = None  # for a `Checkpoint` of another class, once that is set up

    def note(self, trainer: pl.Trainer, closing: ExitStack) -> None:
        """Remember this node's checkpoint directory, before ``ModelCheckpoint.setup`` replaces it by rank 0's."""
        self._stand_in = None
        others = [each for each in trainer.checkpoint_callbacks if not isinstance(each, ModelCheckpoint)]
        if (callback := self.saver(trainer)) is not None:
            self._dirpaths.setdefault(id(callback), callback.dirpath)
        elif others and hooks.is_fitting(trainer):
            methods.after_setup(others[0], closing, partial(self._stand_in_for, others[0], trainer))

    def _stand_in_for(self, callback: pl.Callback, trainer: pl.Trainer) -> None:
        self._stand_in = ModelCheckpoint(getattr(callback, "dirpath", None), save_top_k=0)
        self._dirpaths[id(self._stand_in)] = self._stand_in.dirpath
        self._stand_in.setup(trainer, trainer.lightning_module, "fit")

    def saver(self, trainer: pl.Trainer) -> ModelCheckpoint | None:
        """Return a callback that saves checkpoints, preferably one with ``save_last``."""
        callbacks = counters.callbacks_of(trainer, ModelCheckpoint)
        saving = [each for each in callbacks if each.save_top_k or each.save_last or each.save_on_exception]
        best = max(saving, key=lambda each: bool(each.save_last), default=self._stand_in)
        return None if vars(trainer)["fast_dev_run"] else best

    def path(self, trainer: pl.Trainer, callback: ModelCheckpoint) -> str:
        """Return the directory that ``callback`` would use if this node had rank 0. Rank 0's may not exist here."""
        shared = str(callback.dirpath)
        if trainer.node_rank == 0:
            return shared
        if given := self._dirpaths.get(id(callback)):
            return str(given)
        if (logger := trainer.logger) is None:
            return os.path.join(trainer.default_root_dir, "checkpoints")
        version = os.path.basename(os.path.dirname(shared))  # `logger.version` may count on, or start an experiment
        return os.path.join(logger.save_dir or trainer.default_root_dir, str(logger.name), version, "checkpoints")

    def newest_checkpoint(self, trainer: pl.Trainer) -> tuple[int, str] | None:
        """Return the step and the path of the newest checkpoint, of any kind, in this node's directory."""
        if (callback := self.saver(trainer)) is None:
            return None
        directory = self.path(trainer, callback)
        names = names_in(directory) if os.access(local_path(directory) or "", os.R_OK) else []
        return newest(os.path.join(directory, name) for name in names if name.endswith(callback.FILE_EXTENSION))

    def relocated(self, trainer: pl.Trainer | None, path: _PATH) -> str | None:
        """Return this node's counterpart of a path of rank 0 that cannot be created here; None for any other path."""
        if trainer is None or trainer.node_rank == 0 or (callback := self.saver(trainer)) is None:
            return None
        file = local_path(path)
        if file is None or os.path.exists(file) or _can_create(file):
            return None
        shared = Path(str(callback.dirpath))
        own = Path(self.path(trainer, callback))
        while shared.name and shared.name == own.name:  # also covers the log directories of earlier runs
            shared, own = shared.parent, own.parent
        return str(own / file.relative_to(shared)) if file.is_relative_to(shared) else None


def _can_create(file: Path) -> bool:
    existing = next(filter(os.path.exists, file.parents), "")
    return os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)
