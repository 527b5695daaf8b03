"""Access to Lightning's internals for ranks with different speeds or numbers of batches.

Written for, and tested with, lightning 2.6.6. With load balancing, the length of an epoch differs between ranks, and
is unknown before the last batch. Lightning's loops use an equal shard for displays and estimates, and the actual last
batch for decisions.
"""

import math
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any

from torch.utils.data import DistributedSampler

from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.internals.counters import (
    VALIDATION,
    Counts,
    counting_as,
    run_validation,
    step_checkpoints,
    validates_in_epoch,
)
from lightning_gossip.trainer.internals.loaders import fetcher_of
from lightning_gossip.trainer.internals.names import ModelCheckpoint, RunningStage, pl
from lightning_gossip.trainer.internals.patches import after, around, assign, patch

UNKNOWN = sys.maxsize
"""Length of an epoch whose last batch is not known yet."""


Decide = Callable[[str, Callable[[], bool]], bool]
"""Returns whether all ranks do something now, given its name and a function for whether it is due on this rank."""


def until_validation(trainer: pl.Trainer) -> float:
    """Return the number of this rank's batches between the current one and a validation; ``inf`` if unknown."""
    loop, every = trainer.fit_loop.epoch_loop, trainer.val_check_batch
    if not every or every == math.inf or not validates_in_epoch(trainer):
        return math.inf
    return -(1 + (loop.total_batch_idx if trainer.check_val_every_n_epoch is None else loop.batch_idx)) % every


def until_end(trainer: pl.Trainer) -> float:
    """Return the number of this rank's batches after the current one; ``inf`` unless the end is in this epoch."""
    done, every = trainer.fit_loop.epoch_loop.batch_idx, trainer.accumulate_grad_batches
    in_epoch = trainer.num_training_batches - done - 1
    by_steps = (
        math.inf if trainer.max_steps == -1 else (trainer.max_steps - trainer.global_step) * every - done % every - 1
    )
    is_last = by_steps < in_epoch + every or trainer.current_epoch + 1 == trainer.max_epochs
    return min(in_epoch, by_steps) if is_last else math.inf


def checkpoints_at(trainer: pl.Trainer, steps: int) -> list[str]:
    """Return the names of the :func:`step_checkpoints` that are due after ``steps``."""
    return [name for name, callback in step_checkpoints(trainer).items() if steps % callback._every_n_train_steps == 0]


def end_batch(trainer: pl.Trainer, decide: Decide, end: Callable[[], None]) -> None:
    """Call ``end``, Lightning's ``on_advance_end``, with a :data:`VALIDATION` only if ``decide`` says so."""
    loop = trainer.fit_loop.epoch_loop
    if decide(VALIDATION, lambda: not loop._skip_next_val and loop._should_check_val_fx(fetcher_of(trainer))):
        run_validation(trainer)
    with changed(trainer, limit_val_batches=0):
        end()


def decide_checkpoints(
    trainer: pl.Trainer, closing: ExitStack, decide: Decide, saving: Callable[[], AbstractContextManager[None]]
) -> None:
    """Let the :func:`step_checkpoints` save only if ``decide`` says so, and then in the context ``saving()``."""

    def on_batch_end(callback: ModelCheckpoint, what: str, hook: Callable[..., None], *args: Any) -> None:
        is_due = decide(what, lambda: trainer.global_step % callback._every_n_train_steps == 0)
        with saving() if is_due else changed(callback, _every_n_train_steps=sys.maxsize):  # a subclass may do more
            hook(*args)

    for what, callback in step_checkpoints(trainer).items():
        around(closing, callback, "on_train_batch_end", partial(on_batch_end, callback, what))


def follow_batches(
    trainer: pl.Trainer,
    closing: ExitStack,
    begin: Callable[[], None],
    ends_window: Callable[[], bool],
    logs: Callable[[], None],
) -> None:
    """Let functions take part in every training batch.

    Args:
        begin: called once the batch is fetched, before its hooks.
        ends_window: returns whether the batch ends an accumulation window early.
        logs: gives loggers the values of a step, instead of Lightning.
    """
    connector = trainer._logger_connector
    after(closing, connector, "on_batch_start", lambda: begin() if trainer.training else None)
    patch(closing, connector, "update_train_step_metrics", logs)
    around(closing, trainer.fit_loop.epoch_loop, "_accumulated_batches_reached", lambda own: own() or ends_window())


def log_step(trainer: pl.Trainer, step: int) -> None:
    """Give loggers the latest values of training steps under ``step``, if this rank has any in this epoch."""
    connector = trainer._logger_connector
    if connector._first_loop_iter is not None:
        with changed(trainer.fit_loop.epoch_loop, _batches_that_stepped=step):
            connector.log_metrics(connector.metrics["log"])


def batches_before(trainer: pl.Trainer) -> int:
    """Return the number of batches before the current epoch."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    return progress.total.ready - progress.current.ready


def begin_without_batches(trainer: pl.Trainer) -> None:
    """Let a rank without batches run through the epochs of the other ranks."""
    loop = trainer.fit_loop
    loop.max_batches = float("inf")  # the epoch ends when the loader is exhausted
    assign(loop, _last_train_dl_reload_epoch=trainer.current_epoch)


def step_schedulers(trainer: pl.Trainer, batches: int, steps: int, plateau: Any = None) -> None:
    """Update the schedulers with ``interval="step"`` as after the given number of batches of an epoch.

    Args:
        batches: number of batches in the epoch, which Lightning uses for schedulers with a ``frequency``.
        steps: value of ``trainer.global_step`` for hooks during the update.
        plateau: configuration of the scheduler to update, if it uses a metric; None for all schedulers without one.
    """
    if not trainer.lr_scheduler_configs:
        return
    loop = trainer.fit_loop.epoch_loop
    there = Counts(batches, steps, loop._batches_that_stepped)
    with counting_as(trainer, there, loop.batch_progress.is_last_batch):
        with changed(trainer.strategy, lr_scheduler_configs=[plateau] if plateau else trainer.lr_scheduler_configs):
            loop._update_learning_rates("step", update_plateau_schedulers=plateau is not None)


def training_metrics(trainer: pl.Trainer) -> set[str]:
    """Return the names of the metrics that the training loop has logged so far, not those of validations."""
    names = {metric.meta.name for metric in trainer.fit_loop._results.values()}
    return {name + ending for name in names for ending in ("", "_step", "_epoch")}


def note_placed_samplers(
    trainer: pl.Trainer, closing: ExitStack, note: Callable[[DistributedSampler[Any], Any], None]
) -> None:
    """Call ``note`` with every sampler that Lightning creates for a training loader, and with that loader."""

    def resolve_and_note(resolve: Callable[..., Any], dataloader: Any, shuffle: bool, mode: Any = None) -> Any:
        sampler = resolve(dataloader, shuffle=shuffle, mode=mode)
        is_placed = isinstance(sampler, DistributedSampler) and sampler is not dataloader.sampler
        if is_placed and mode == RunningStage.TRAINING:
            note(sampler, dataloader)
        return sampler

    around(closing, trainer._data_connector, "_resolve_sampler", resolve_and_note)


def may_be_endless(trainer: pl.Trainer) -> bool:
    """Whether the run would end if its stream did not."""
    return trainer.max_steps != -1 or trainer.max_epochs == -1 or isinstance(trainer.limit_train_batches, int)


def batches_of(trainer: pl.Trainer, total: int, members: int) -> int:
    """Return how many of ``total`` batches an epoch has for ``members`` ranks, with ``limit_train_batches``."""
    limit = trainer.limit_train_batches
    each = math.ceil(total / members)
    if isinstance(limit, int):
        each = limit
    elif limit < 1.0:
        each = int(each * limit)
    else:
        return total
    return min(total, each * members)


def end_epochs_at_last_batch(trainer: pl.Trainer, closing: ExitStack) -> None:
    """End an epoch after its last batch instead of after a number of batches."""
    loop = trainer.fit_loop.epoch_loop

    def reset_by_last_batch(reset: Callable[[], None]) -> None:
        # Lightning checks whether a resumed epoch had ended
        with changed(trainer.fit_loop, max_batches=1 if loop.batch_progress.is_last_batch else math.inf):
            reset()

    patch(closing, loop, "_num_ready_batches_reached", lambda: bool(loop.batch_progress.is_last_batch))
    around(closing, loop, "reset", reset_by_last_batch)


def measure_fetcher(fetcher: Any, closing: ExitStack, length: Callable[[], int]) -> None:
    """Let ``fetcher`` read the number of batches, up to :data:`UNKNOWN`, each time its loader is iterated."""
    after(closing, fetcher, "reset", lambda: set_length(fetcher, length()))
    set_length(fetcher, length())


def set_length(fetcher: Any, length: int) -> None:
    """Set the number of batches after which ``fetcher`` reports the last one."""
    fetcher.length = length
    fetcher.done = fetcher.fetched >= length


def end_with_next_batch(trainer: pl.Trainer) -> None:
    """Make the next batch the last one of this rank's epoch."""
    fetcher = trainer.fit_loop._data_fetcher
    if fetcher is None or fetcher.done:
        return
    if fetcher.length is not None:
        fetcher.length = min(fetcher.length, fetcher.fetched + 1)
    else:
        fetcher.iterator = iter(())  # it has prefetched the next batch, and finds none after it


def end_without_batch(trainer: pl.Trainer) -> None:
    """Do the work of an epoch's last batch at the end of the epoch, on a rank that had no batch left."""
    loop, fetcher = trainer.fit_loop.epoch_loop, trainer.fit_loop._data_fetcher
    if fetcher is not None and fetcher.done and not loop.batch_progress.is_last_batch:
        loop.batch_progress.is_last_batch = True
        loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
