"""The emergency checkpoint of a ``fit`` (:mod:`lightning_gossip.saves.emergency`): an ordinary ``.ckpt`` file."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from torch.utils._pytree import tree_leaves

from lightning_gossip.host.attributes import changed
from lightning_gossip.replica.sharding import sharded_layers
from lightning_gossip.saves.disk import KEY, local_path, names_in
from lightning_gossip.saves.emergency import EmergencyCheckpoint, newest, save_after
from lightning_gossip.trainer.checkpoints.files import PluginDisk
from lightning_gossip.trainer.epochs.samplers import ResumedBatches
from lightning_gossip.trainer.epochs.shares import BatchDistribution
from lightning_gossip.trainer.internals import counters, interruptions, loaders
from lightning_gossip.trainer.internals.names import _PATH, ModelCheckpoint, pl
from lightning_gossip.trainer.run_strategy import RunStrategy

log = logging.getLogger(__name__)

EMERGENCY = "emergency"
"""Key that marks this package's entry in an emergency checkpoint."""


class EmergencySaver:
    """Saves this rank's replica when ``fit`` ends on an exception, if the Trainer has a ``ModelCheckpoint``.

    Args:
        strategy: the strategy.
        entry: returns this package's entry for a checkpoint without replica files.
    """

    def __init__(self, strategy: RunStrategy, entry: Callable[[], dict[str, Any]]) -> None:
        self._strategy, self._entry = strategy, entry
        self._dirpaths: dict[int, _PATH | None] = {}  # as given on this node, by the `id` of the callback
        self._counts_as_last = False

    def note_directory(self, trainer: pl.Trainer) -> None:
        """Remember this node's checkpoint directory, before ``ModelCheckpoint.setup`` replaces it by rank 0's."""
        if (callback := _callback_of(trainer)) is not None:
            self._dirpaths.setdefault(id(callback), callback.dirpath)

    def begin_fit(self, trainer: pl.Trainer, resumes_emergency: bool) -> None:
        """Prepare a ``fit``, which may resume from an emergency checkpoint."""
        options, batches = self._strategy.options, self._strategy.batches
        # A single node has all regular checkpoints, from which `ckpt_path="last"` resumes bit for bit.
        self._counts_as_last = trainer.num_nodes > 1 or resumes_emergency
        interruptions.handle_missed_exceptions(trainer, self.save, options.start_method == "popen" or options.elastic)
        if resumes_emergency and batches is not None:
            interruptions.skip_trained_batches(trainer, partial(_is_positioned, trainer, batches))

    def newest_checkpoint(self, trainer: pl.Trainer) -> tuple[int, str] | None:
        """Return the step and the path of the newest checkpoint, of any kind, in this node's directory."""
        if (callback := _callback_of(trainer)) is None:
            return None
        directory = self._directory(trainer, callback)
        names = names_in(directory) if os.access(local_path(directory) or "", os.R_OK) else []
        return newest(os.path.join(directory, name) for name in names if name.endswith(callback.FILE_EXTENSION))

    def save(self, error: BaseException) -> None:
        """Save the checkpoint after ``error``, without collectives."""
        run, trainer = self._strategy.current_run, self._strategy.trainer
        if run is None or trainer is None or not run.has_begun or (callback := _callback_of(trainer)) is None:
            return
        if sharded_layers(self._strategy.module):
            log.warning("No emergency checkpoint was saved: gathering a sharded model needs all ranks of its replica.")
            return
        with changed(run.membership, failed=True):  # the strategy's collectives in hooks then return at once
            save_after(error, self._strategy.module, partial(self._write, trainer, callback))

    def _write(self, trainer: pl.Trainer, callback: ModelCheckpoint) -> None:
        strategy = self._strategy
        checkpoint = interruptions.dump_interrupted(trainer)
        progress = trainer.fit_loop.epoch_loop.batch_progress
        with changed(progress, is_last_batch=progress.is_last_batch and not loaders.is_in_step(trainer)):
            position = {} if strategy.batches is None else strategy.batches.local_state()
        checkpoint[KEY] = self._entry() | position | {EMERGENCY: True}
        EmergencyCheckpoint(
            directory=self._directory(trainer, callback),
            run_id=strategy.running.id,
            how_to_resume="trainer.fit(..., ckpt_path={!r})".format,
            suffix=callback.FILE_EXTENSION,
            counts_as_last=self._counts_as_last,
        ).save(trainer.global_step, partial(PluginDisk(strategy.checkpoint_io).write, checkpoint))

    def _directory(self, trainer: pl.Trainer, callback: ModelCheckpoint) -> str:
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


def _is_positioned(trainer: pl.Trainer, batches: BatchDistribution) -> bool:
    """Whether the training loader already yields only what a resumed epoch has left."""
    samplers = [getattr(loader, "batch_sampler", None) for loader in tree_leaves(trainer.train_dataloader)]
    return batches.is_on_demand or batches.sizes.differ or any(isinstance(each, ResumedBatches) for each in samplers)


def _callback_of(trainer: pl.Trainer) -> ModelCheckpoint | None:
    """Return a callback that saves checkpoints, preferably one with ``save_last``."""
    callbacks = [] if vars(trainer)["fast_dev_run"] else counters.callbacks_of(trainer, ModelCheckpoint)
    saving = [each for each in callbacks if each.save_top_k or each.save_last or each.save_on_exception]
    return max(saving, key=lambda each: bool(each.save_last), default=None)
