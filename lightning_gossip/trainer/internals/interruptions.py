"""Access to Lightning's internals for a ``fit`` that a signal or an exception has interrupted, and for resuming it.

Written for, and tested with, lightning 2.6.6.
"""

import traceback
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import partial
from typing import Any

from lightning_gossip.trainer.internals import counters, epoch_hooks, loaders
from lightning_gossip.trainer.internals.names import ModelCheckpoint, SIGTERMException, get_filesystem, pl
from lightning_gossip.trainer.internals.patches import after, around, assign, patch

_KNOWN_OF_FILES = (
    "best_k_models",
    "best_model_path",
    "best_model_score",
    "current_score",
    "kth_best_model_path",
    "kth_value",
    "last_model_path",
)


def handle_failing_hooks(trainer: pl.Trainer, closing: ExitStack, handle: Callable[[], None]) -> None:
    """Call ``handle`` if an ``on_exception`` hook raises: Lightning then skips the strategy's hook and the teardown."""

    def guarded(hook: Callable[..., None], *args: Any) -> None:
        try:
            hook(*args)
        except BaseException:
            handle()
            raise

    for owner in (*counters.callbacks_of(trainer, pl.Callback), vars(trainer).get("datamodule")):
        if owner is not None:
            around(closing, owner, "on_exception", guarded)


def skip_saves_on_exception(trainer: pl.Trainer, closing: ExitStack) -> None:
    """Keep Lightning's checkpoint callbacks from saving in ``on_exception``, where they replace earlier files."""
    for saver in counters.callbacks_of(trainer, ModelCheckpoint):
        patch(closing, saver, "_should_save_on_exception", lambda trainer: False)
    for callback in counters.callbacks_of(trainer, pl.callbacks.OnExceptionCheckpoint):
        patch(closing, callback, "on_exception", lambda *args: None)


def save_as_on_exception(trainer: pl.Trainer, error: BaseException) -> None:
    """Write the files that Lightning's checkpoint callbacks would write in ``on_exception``; a collective."""
    for saver in counters.callbacks_of(trainer, ModelCheckpoint):
        ModelCheckpoint.on_exception(saver, trainer, trainer.lightning_module, error)
    for callback in counters.callbacks_of(trainer, pl.callbacks.OnExceptionCheckpoint):
        callback.on_exception(trainer, trainer.lightning_module, error)


def is_check_of_loop(error: BaseException) -> bool:
    """Whether the last line of a method of Lightning's loops has raised ``error``, for ``trainer.received_sigterm``."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    return str(frame.f_globals.get("__name__")).startswith(f"{pl.__name__}.loops.")


def despite_sigterm(method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
    """Call such a method, and ignore that check."""
    try:
        method(*args, **kwargs)
    except SIGTERMException as error:
        if not is_check_of_loop(error):
            raise


def finish_validations(trainer: pl.Trainer, closing: ExitStack) -> None:
    """Keep Lightning from ending a validation of ``fit`` between two batches after SIGTERM."""
    around(closing, trainer.fit_loop.epoch_loop.val_loop, "_evaluation_step", despite_sigterm)


def ends_epoch(trainer: pl.Trainer) -> bool:
    """Whether the hooks at the end of an epoch follow the current batch."""
    return trainer.fit_loop.epoch_loop._is_training_done


@contextmanager
def between_batches(trainer: pl.Trainer, entries: dict[str, Any]) -> Iterator[None]:
    """Let checkpoints say that the current batch is complete, or its epoch. :func:`begin_with_batch` resumes them.

    The ``entries`` are added to the state of the epoch loop.
    """

    def state_dict(own: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        loop = own()
        loop["epoch_loop.state_dict"] |= entries
        _complete_batches(loop)
        epochs = loop["epoch_progress"]["current"]
        if epochs["started"] == epochs["completed"]:
            _set_all(loop["epoch_loop.batch_progress"]["current"], 0)
            if all(
                map(loaders.is_indexed, loaders.training_loaders(trainer))
            ):  # their state is that of an exhausted epoch
                loop["state_dict"].pop("combined_loader", None)
        return loop

    with ExitStack() as patches:
        around(patches, trainer.fit_loop, "state_dict", state_dict)
        yield


def trained_batches(trainer: pl.Trainer) -> int:
    """Return how many batches of the current or the resumed epoch are trained; 0 if it has none left."""
    batches: Any = trainer.fit_loop.epoch_loop.batch_progress
    return batches.current.processed if epoch_hooks.has_batches_left(trainer) else 0


def loaded_entry(trainer: pl.Trainer, key: str) -> Any:
    """Return an entry of the epoch loop in the checkpoint that is being loaded; None if there is none."""
    loops = trainer._checkpoint_connector._loaded_checkpoint.get("loops", {})
    return loops.get("fit_loop", {}).get("epoch_loop.state_dict", {}).get(key)


def begin_with_batch(trainer: pl.Trainer, closing: ExitStack) -> None:
    """Resume with the next batch. Lightning would first repeat the end of the last one, if it had a validation."""
    loop = trainer.fit_loop.epoch_loop

    def begin() -> None:
        assign(loop, restarting=False)
        loop.batch_progress.is_last_batch = counters.is_last_batch(trainer)  # this rank's shard may have ended

    after(closing, loop, "reset", begin)


def end_resumed_shard(trainer: pl.Trainer, batches: int) -> None:
    """Let a rank wait for the others, which have trained ``batches``. Lightning would begin its shard again."""
    loop = trainer.fit_loop.epoch_loop
    assign(loop, restarting=False)
    loop.batch_progress.current.reset()
    loop.batch_progress.current.increment_by(batches)
    loop.batch_progress.is_last_batch = True


def hide_warning_of_loaders(closing: ExitStack) -> None:
    """Keep Lightning from warning that the loaders of a resumed epoch start again. The script's own filters stay."""
    warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended before the epoch ended")
    filters: Any = warnings.filters
    added = filters[0]
    closing.callback(lambda: added in filters and filters.remove(added))


def forget_unwritten_files(trainer: pl.Trainer, closing: ExitStack) -> None:
    """Restore what a ``ModelCheckpoint`` knows of its files if a save is interrupted: it notes a file in advance."""

    def save(saver: ModelCheckpoint, method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        earlier = {name: copy(getattr(saver, name)) for name in _KNOWN_OF_FILES}
        earlier_files = _files_of(saver)
        try:
            method(*args, **kwargs)
        except BaseException:
            new_files = _files_of(saver) - earlier_files
            is_written = bool(new_files) and all(get_filesystem(file).exists(file) for file in new_files)
            # after the write the new state stays, because rank 0 may have removed the file that the earlier one names
            if not is_written:
                vars(saver).update(earlier)
            raise

    for saver in counters.callbacks_of(trainer, ModelCheckpoint):
        around(closing, saver, "_save_topk_checkpoint", partial(save, saver))
        around(closing, saver, "_save_last_checkpoint", partial(save, saver))


def _files_of(saver: ModelCheckpoint) -> set[str]:
    return {saver.best_model_path, saver.last_model_path, *saver.best_k_models} - {""}


@contextmanager
def filtering_last_checkpoints(
    trainer: pl.Trainer, call: partial[Any], keep: Callable[[set[str]], set[str]]
) -> Iterator[None]:
    """Filter the candidates for ``ckpt_path="last"``, of which Lightning takes the one that was written last.

    Lightning chooses before it calls any hook of the strategy, so only the arguments of the Trainer's ``call`` show
    whether it will.
    """
    asks_for_last = any(isinstance(each, str) and each == "last" for each in (*call.args, *call.keywords.values()))
    with ExitStack() as choosing:
        if asks_for_last or counters.callbacks_of(trainer, pl.callbacks.OnExceptionCheckpoint):  # which implies "last"
            for saver in counters.callbacks_of(trainer, ModelCheckpoint):
                around(choosing, saver, "_find_last_checkpoints", lambda find, trainer: keep(find(trainer)))
            after(choosing, trainer._checkpoint_connector, "_select_ckpt_path", choosing.close)
        yield


def dump_interrupted(trainer: pl.Trainer) -> dict[str, Any]:
    """Return this rank's checkpoint, with the loops' progress set to the end of the last batch that was trained.

    An exception can leave the counters in any state, and from most of them Lightning would repeat or skip a batch or an
    epoch. It resumes correctly from ``on_train_batch_end`` within an epoch, and from between two epochs.
    """
    checkpoint = trainer._checkpoint_connector.dump_checkpoint(weights_only=False)
    loop = checkpoint["loops"]["fit_loop"]
    epochs = loop["epoch_progress"]
    batches = loop["epoch_loop.batch_progress"]
    logged = loop["epoch_loop.state_dict"]
    trained = batches["current"]["processed"]
    in_step = loaders.is_in_step(trainer)
    in_epoch = epochs["current"]["started"] > epochs["current"]["processed"]
    is_last = in_epoch and not in_step and trained > 0 and counters.is_last_batch(trainer)
    # Lightning increments the loggers' step only after a batch's hooks and its validation
    is_logged = in_step or not (loaders.is_in_batch(trainer) or trainer.validating)

    _complete_batches(loop)
    if in_epoch and trained and not is_last:
        batches["total"]["completed"] -= 1
        batches["current"]["completed"] -= 1
        if is_logged and trained % trainer.accumulate_grad_batches == 0:
            logged["_batches_that_stepped"] -= 1
    else:
        for tracker in (epochs["total"], epochs["current"]):
            _set_all(tracker, tracker["processed"] + int(is_last))
        _set_all(batches["current"], 0)
        if not is_logged:
            logged["_batches_that_stepped"] += 1
    return checkpoint


def _complete_batches(loop: dict[str, Any]) -> None:
    batches = loop["epoch_loop.batch_progress"]
    validation = loop["epoch_loop.val_loop.batch_progress"]
    for tracker in (batches["total"], batches["current"], validation["total"]):
        _set_all(tracker, tracker["processed"])
    _set_all(validation["current"], 0)
    batches["is_last_batch"] = validation["is_last_batch"] = False


def _set_all(tracker: dict[str, int], value: int) -> None:
    tracker.update(dict.fromkeys(tracker, value))


def resumed_step(trainer: pl.Trainer) -> int:
    """Return the ``global_step`` of the loaded checkpoint, before Lightning has restored the loops; 0 without one."""
    return int(trainer._checkpoint_connector._loaded_checkpoint.get("global_step", 0))


def step_plateaus_in_resumed_epoch(trainer: pl.Trainer, closing: ExitStack) -> None:
    """Step plateau schedulers at the end of a resumed epoch, if their metrics have been logged since the resume.

    Lightning never does, because a checkpoint has no metrics.
    """
    loop = trainer.fit_loop

    def step() -> None:
        if not (loop.restarting and trainer.training and counters.is_last_batch(trainer)):
            return
        monitors = {config.monitor for config in trainer.lr_scheduler_configs if config.reduce_on_plateau}
        if monitors and monitors <= trainer.callback_metrics.keys():
            loop.epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=True)

    after(closing, trainer._logger_connector, "on_epoch_end", step)
