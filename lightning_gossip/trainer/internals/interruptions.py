"""Access to Lightning's internals for a ``fit`` that an exception has interrupted, and for resuming it.

Written for, and tested with, lightning 2.6.6.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from lightning_gossip.trainer.internals import counters, loaders
from lightning_gossip.trainer.internals.names import pl
from lightning_gossip.trainer.internals.patches import around


def handle_missed_exceptions(
    trainer: pl.Trainer, closing: ExitStack, handle: Callable[[BaseException], None], has_hooks: bool
) -> None:
    """Call ``handle`` with an exception of the training loop if ``Strategy.on_exception`` will not get it.

    Args:
        trainer: the Trainer, in ``fit``.
        closing: removes the patches.
        handle: receives the exception.
        has_hooks: whether this process runs ``on_exception`` hooks. If one of them raises, Lightning skips the rest.
    """

    def guarded(hook: Callable[..., None], *args: Any) -> None:
        try:
            hook(*args)
        except BaseException:
            handle(args[-1])
            raise

    def run(own: Callable[[], None]) -> None:
        try:
            own()
        except BaseException as error:
            if has_hooks:
                for callback in counters.callbacks_of(trainer, pl.Callback):
                    around(closing, callback, "on_exception", guarded)
            else:
                handle(error)
            raise

    around(closing, trainer.fit_loop, "run", run)


def dump_interrupted(trainer: pl.Trainer) -> dict[str, Any]:
    """Return this rank's checkpoint, with the loops' progress set to the end of the last batch that was trained.

    An exception can leave the counters in any state, and from most of them Lightning would repeat or skip a batch or an
    epoch. It resumes correctly from ``on_train_batch_end`` within an epoch, and from between two epochs.
    """
    checkpoint = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
    loop = checkpoint["loops"]["fit_loop"]
    epochs, batches = loop["epoch_progress"], loop["epoch_loop.batch_progress"]
    validation, logged = loop["epoch_loop.val_loop.batch_progress"], loop["epoch_loop.state_dict"]
    trained, in_step = batches["current"]["processed"], loaders.is_in_step(trainer)
    in_epoch = epochs["current"]["started"] > epochs["current"]["processed"]
    ends_epoch = in_epoch and not in_step and trained > 0 and counters.is_last_batch(trainer)
    # Lightning increments the loggers' step only after a batch's hooks and its validation
    is_logged = in_step or not (loaders.is_in_batch(trainer) or trainer.validating)

    for tracker in (batches["total"], batches["current"], validation["total"]):
        _set_all(tracker, tracker["processed"])
    _set_all(validation["current"], 0)
    batches["is_last_batch"] = validation["is_last_batch"] = False
    if in_epoch and trained and not ends_epoch:
        batches["total"]["completed"] -= 1
        batches["current"]["completed"] -= 1
        if is_logged and trained % trainer.accumulate_grad_batches == 0:
            logged["_batches_that_stepped"] -= 1
    else:
        for tracker in (epochs["total"], epochs["current"]):
            _set_all(tracker, tracker["processed"] + int(ends_epoch))
        _set_all(batches["current"], 0)
        if not is_logged:
            logged["_batches_that_stepped"] += 1
    return checkpoint


def _set_all(tracker: dict[str, int], value: int) -> None:
    tracker.update(dict.fromkeys(tracker, value))


def skip_trained_batches(trainer: pl.Trainer, is_positioned: Callable[[], bool]) -> None:
    """Continue a resumed epoch after the batches that it has trained; Lightning would train the first ones again.

    The skipped batches are loaded, so an epoch without a length, which may be endless, is not skipped into.

    Args:
        trainer: the Trainer, before the first batch of an epoch.
        is_positioned: returns whether the loader already yields only the remaining batches.
    """
    loop = trainer.fit_loop
    if not loop.restarting or loop._combined_loader is None or trainer.num_training_batches == math.inf:
        return
    if not (is_positioned() or any(map(loaders.is_stateful, loop._combined_loader.flattened))):
        for _ in range(counters.counts_of(trainer).batches):
            next(loaders.fetcher_of(trainer).iterator, None)  # not `islice`: `iter` would restart the loader
