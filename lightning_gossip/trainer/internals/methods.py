"""The methods of Lightning and torchmetrics whose wrappers are defined outside this folder.

A wrapper receives the method, followed by its arguments. To add a stage to a method, extend its wrapper instead of
wrapping it again. Written for, and tested with, lightning 2.6.6.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torchmetrics import Metric

from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import after, around, before, is_patch, patch, patch_shared
from lightning_gossip.trainer.internals.ranks import name_of_call

Wrapper = Callable[..., Any]


# -- training ----------------------------------------------------------------------------------------------------------


def before_training(trainer: pl.Trainer, closing: ExitStack, function: Callable[[], None]) -> None:
    """Call ``function`` after the checkpoint is loaded and the sanity check has run."""
    before(closing, trainer.fit_loop, "run", function)


def after_setup(callback: pl.Callback, closing: ExitStack, function: Callable[[], None]) -> None:
    """Call ``function`` after the callback's ``setup`` hook."""
    after(closing, callback, "setup", function)


def wrap_fit(
    trainer: pl.Trainer, closing: ExitStack, *, validate: Wrapper, save: Callable[..., Any], end: Wrapper
) -> None:
    """Wrap the validations of a ``fit`` and its ``on_train_end`` hooks, and replace ``save_checkpoint`` by ``save``."""
    around(closing, trainer.fit_loop.epoch_loop.val_loop, "run", validate)
    patch(closing, trainer, "save_checkpoint", save)
    around(closing, trainer.fit_loop, "on_run_end", end)


def wrap_epoch_start(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the data setup of each epoch together with its ``on_train_epoch_start`` hooks."""
    around(closing, trainer.fit_loop, "on_advance_start", wrapper)


def wrap_epochs(trainer: pl.Trainer, closing: ExitStack, *, run: Wrapper, end_batch: Wrapper) -> None:
    """Wrap the loop over an epoch's batches, and the decision to validate after each."""
    around(closing, trainer.fit_loop.epoch_loop, "run", run)
    around(closing, trainer.fit_loop.epoch_loop, "on_advance_end", end_batch)


def wrap_epoch_end(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the method that calls the ``on_train_epoch_end`` hooks and reduces the epoch's logged values."""
    around(closing, trainer.fit_loop, "on_advance_end", wrapper)


def wrap_iteration_start(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the method that starts the data fetcher for an epoch."""
    around(closing, trainer.fit_loop.epoch_loop, "on_run_start", wrapper)


def wrap_batches(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the method that fetches a batch, trains on it and calls its hooks."""
    around(closing, trainer.fit_loop.epoch_loop, "advance", wrapper)


def wrap_batch_start(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the last ``on_train_batch_start`` hook, which is the strategy's."""
    around(closing, trainer.strategy, "on_train_batch_start", wrapper)


def wrap_scheduler_updates(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the method that steps the learning-rate schedulers."""
    around(closing, trainer.fit_loop.epoch_loop, "update_lr_schedulers", wrapper)


def wrap_training_log(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the method to which ``LightningModule.log`` passes the values of training hooks."""
    around(closing, trainer.fit_loop.epoch_loop._results, "log", torch.compiler.disable(wrapper))


# -- evaluation --------------------------------------------------------------------------------------------------------


def wrap_evaluation(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the loop of the current ``validate``, ``test`` or ``predict``."""
    around(closing, getattr(trainer, f"{name_of_call(trainer)}_loop"), "run", wrapper)


def wrap_evaluation_data(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the data setup of all validation and test loops; ``wrapper`` receives the loop before the method."""
    for loop in (trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
        around(closing, loop, "setup_data", partial(wrapper, loop))


def wrap_loader_processing(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the method that receives each loader after Lightning has replaced its sampler."""
    around(closing, trainer.strategy, "process_dataloader", wrapper)


def before_validation_results(trainer: pl.Trainer, closing: ExitStack, function: Callable[[], None]) -> None:
    """Call ``function`` after the ``on_validation_epoch_end`` hooks of a ``fit``, before the results are logged."""
    after(closing, trainer.fit_loop.epoch_loop.val_loop, "_on_evaluation_epoch_end", function)


# -- torchmetrics ------------------------------------------------------------------------------------------------------


def gather_metric_with(metric: Metric, closing: ExitStack, gather: Callable[..., Any]) -> None:
    """Let ``metric`` gather its states with ``gather``. A later call replaces the function instead of wrapping it."""
    patch_shared(closing, metric, "dist_sync_fn", gather)


def keep_metric_local(metric: Metric, closing: ExitStack) -> None:
    """Let ``metric`` use only this rank's states."""
    patch_shared(closing, metric, "distributed_available_fn", lambda: False)


def wrap_metric_sync(trainer: pl.Trainer, closing: ExitStack, wrapper: Wrapper) -> None:
    """Wrap the sync of the metrics that use :func:`gather_metric_with`; ``wrapper`` receives the metric first."""

    def wrap_metrics() -> None:
        for metric in trainer.lightning_module.modules():
            if isinstance(metric, Metric) and is_patch(metric.dist_sync_fn):
                around(closing, metric, "_sync_dist", partial(wrapper, metric))

    before(closing, trainer, "_run_stage", wrap_metrics)  # `setup` hooks may create metrics
