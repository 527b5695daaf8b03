"""The emergency checkpoint of a ``fit`` (:mod:`lightning_gossip.saves.emergency`): an ordinary ``.ckpt`` file."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from torch.utils._pytree import tree_leaves

from lightning_gossip.host.attributes import changed
from lightning_gossip.replica.sharding import sharded_layers
from lightning_gossip.saves.disk import KEY
from lightning_gossip.saves.emergency import EmergencyCheckpoint, save_after
from lightning_gossip.trainer.checkpoints.directory import NodeDirectory, saving_callback
from lightning_gossip.trainer.checkpoints.files import PluginDisk
from lightning_gossip.trainer.epochs.samplers import ResumedBatches
from lightning_gossip.trainer.epochs.shares import BatchDistribution
from lightning_gossip.trainer.internals import interruptions, loaders
from lightning_gossip.trainer.internals.names import ModelCheckpoint, pl
from lightning_gossip.trainer.run_strategy import RunStrategy

log = logging.getLogger(__name__)

EMERGENCY = "emergency"
"""Key that marks this package's entry in an emergency checkpoint."""


class EmergencySaver:
    """Saves this rank's replica when ``fit`` ends on an exception, if the Trainer has a ``ModelCheckpoint``.

    Args:
        strategy: the strategy.
        directory: where this node saves.
        entry: returns this package's entry for a checkpoint without replica files.
    """

    def __init__(self, strategy: RunStrategy, directory: NodeDirectory, entry: Callable[[], dict[str, Any]]) -> None:
        self._strategy, self._directory, self._entry = strategy, directory, entry
        self._counts_as_last = False

    def begin_fit(self, trainer: pl.Trainer, resumes_emergency: bool) -> None:
        """Prepare a ``fit``, which may resume from an emergency checkpoint."""
        options, batches = self._strategy.options, self._strategy.batches
        # A single node has all regular checkpoints, from which `ckpt_path="last"` resumes bit for bit.
        self._counts_as_last = trainer.num_nodes > 1 or resumes_emergency
        interruptions.handle_missed_exceptions(
            trainer, self._strategy.running.closing, self.save, options.start_method == "popen" or options.elastic
        )
        if resumes_emergency and batches is not None:
            batches.skip_trained_batches(partial(_is_positioned, trainer, batches))

    def save(self, error: BaseException) -> None:
        """Save the checkpoint after ``error``, without collectives."""
        run, trainer = self._strategy.current_run, self._strategy.trainer
        if run is None or trainer is None or not run.has_begun or (callback := saving_callback(trainer)) is None:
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
            directory=self._directory.path(trainer, callback),
            run_id=strategy.running.id,
            how_to_resume="trainer.fit(..., ckpt_path={!r})".format,
            suffix=callback.FILE_EXTENSION,
            counts_as_last=self._counts_as_last,
        ).save(trainer.global_step, partial(PluginDisk(strategy.checkpoint_io).write, checkpoint))


def _is_positioned(trainer: pl.Trainer, batches: BatchDistribution) -> bool:
    """Whether the training loader already yields only what a resumed epoch has left."""
    samplers = [getattr(loader, "batch_sampler", None) for loader in tree_leaves(trainer.train_dataloader)]
    return batches.is_on_demand or batches.sizes.differ or any(isinstance(each, ResumedBatches) for each in samplers)
