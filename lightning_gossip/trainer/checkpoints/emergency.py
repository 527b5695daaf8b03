"""The checkpoints of an interrupted ``fit``: a regular one after a signal, and each node's emergency checkpoint."""

import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from lightning_gossip.checkpointing.disk import KEY, names_in
from lightning_gossip.checkpointing.emergency import EMERGENCY, EmergencyCheckpoints, stop_name
from lightning_gossip.coordination.faults import TERMINATED
from lightning_gossip.exchange.failure import logging_errors
from lightning_gossip.exchange.stats import totals_of
from lightning_gossip.host.attributes import changed
from lightning_gossip.host.shutdown import announcing_save
from lightning_gossip.replica.salvage import Salvage
from lightning_gossip.replica.sharding import sharded_layers
from lightning_gossip.trainer.checkpoints.directory import NodeDirectory
from lightning_gossip.trainer.checkpoints.files import PluginDisk
from lightning_gossip.trainer.epochs.stopping import CommonStop
from lightning_gossip.trainer.internals import interruptions, loaders, missed_validation
from lightning_gossip.trainer.internals.names import SIGTERMException, _SubprocessScriptLauncher, get_filesystem, pl
from lightning_gossip.trainer.internals.swapped_weights import SwappedWeights
from lightning_gossip.trainer.launch.blocked_ranks import terminated
from lightning_gossip.trainer.run_strategy import RunStrategy

log = logging.getLogger(__name__)

_MISSED, _STOPS, _CONTINUES, _NAME = "missed", "stops", "continues", "name"

_SIGNAL = "after_signal"
"""Key, in the state of Lightning's epoch loop, that marks the checkpoint of a common step after a signal."""


class EmergencySaver:
    """Connects Lightning to :meth:`Run.abort`, which saves if the Trainer has a ``Checkpoint`` callback.

    Callbacks may restore weights in ``on_exception``, so the replica is saved after these hooks. They may also be slow
    or fail, so the other ranks are notified before them.

    Args:
        directory: where this node saves.
        entry: returns this package's entry for a checkpoint without replica files.
    """

    def __init__(self, strategy: RunStrategy, directory: NodeDirectory, entry: Callable[[], dict[str, Any]]) -> None:
        self._strategy = strategy
        self._directory = directory
        self._entry = entry
        self._has_regular = False  # whether this node has the checkpoint of the common step
        self._files: EmergencyCheckpoints | None = None
        self._swapped: SwappedWeights | None = None
        self._make_up: Callable[[], None] | None = None  # from loading an emergency checkpoint until training starts

    def begin_fit(self, trainer: pl.Trainer, path: str, entry: Mapping[str, Any]) -> None:
        """Prepare a ``fit`` that resumes from the checkpoint at ``path`` with this ``entry``, if they are not empty."""
        strategy = self._strategy
        strategy.running.closing.callback(self._end_fit)
        interruptions.forget_unwritten_files(trainer, strategy.running.closing)
        if trainer.checkpoint_callbacks and not sharded_layers(strategy.module):
            self._swapped = SwappedWeights(trainer, strategy.running.closing)
        after_signal = interruptions.loaded_entry(trainer, _SIGNAL)
        if (callback := self._directory.saver(trainer)) is not None:
            self._files = EmergencyCheckpoints(
                directory=partial(self._directory.path, trainer, callback),
                how_to_resume="trainer.fit(..., ckpt_path={!r})".format,
                suffix=callback.FILE_EXTENSION,
                prefers_regular=trainer.num_nodes == 1 and bool(callback.save_last),  # else "last" finds no other
                remove_regular=strategy.remove_checkpoint,
            )
            # a node without that file has asked for its emergency checkpoint, and received the other one
            resumed = os.path.join(os.path.dirname(path), after_signal[_NAME]) if after_signal else path
            self._files.note_resumed(resumed, entry, interruptions.resumed_step(trainer))
        if after_signal:
            interruptions.begin_with_batch(trainer, strategy.running.closing)
        if after_signal or EMERGENCY in entry:
            interruptions.step_plateaus_in_resumed_epoch(trainer, strategy.running.closing)
            end = after_signal or entry
            trainer.should_stop |= end.get(_STOPS, False)
            loop_state = missed_validation.loaded_loop_state(trainer)
            complete = partial(missed_validation.make_up, trainer, entry.get(_MISSED), loop_state, self._start_epoch)
            self._make_up = partial(self._complete, complete, path, end.get(_CONTINUES, False))

    def _start_epoch(self) -> None:
        if self._strategy.batches is not None:
            self._strategy.batches.epoch_start.resume()

    def connect(self, stop: CommonStop) -> None:
        """Let ``stop`` save its checkpoint."""
        stop.save = self._save_together
        stop.ends_run = self._is_for_all

    def note_training(self) -> None:
        """Note that Lightning runs its training loop, so that there is nothing to make up for."""
        self._make_up = None

    def note_validation(self) -> None:
        """Note that a validation has completed, so that its hooks have put the replica's weights back."""
        if self._swapped is not None:
            self._swapped.end_validation()

    def swap_back(self) -> None:
        """Take the averages of ``WeightAveraging`` out of the module, after an interrupted validation."""
        if self._swapped is not None:
            self._swapped.swap_back()

    def end_resumed(self) -> None:
        """Complete a ``fit`` that was interrupted after its last batch, for which Lightning has called no hook."""
        if self._make_up is not None:
            self._make_up()

    def _complete(self, complete: Callable[[], None], path: str, had_batches_left: bool) -> None:
        """Call ``complete`` if the run at ``path`` had ended, and this ``fit`` does not just load it; a collective.

        Hooks that need an earlier training hook would fail in every resume. An empty file marks the attempt in advance,
        because a rank that fails may be unable to write anything.
        """
        files = get_filesystem(path)
        mark = f"{path}.unfinished"
        trainer = self._strategy.module.trainer
        has_batches = bool(trainer.limit_train_batches and trainer.num_training_batches)
        own = not had_batches_left, has_batches, bool(files.exists(mark))
        has_ended, has_data, is_marked = map(any, zip(*self._strategy.gather(own), strict=True))
        if not (has_ended and has_data):
            return
        if is_marked:
            log.warning(
                "An earlier run has failed to complete the training in %s, so this one only loads the checkpoint,"
                " without the last validation and `on_train_end`. To try again, delete %s.",
                path,
                mark,
            )
            return
        if files.exists(path):  # else this node has received the checkpoint from another one
            with logging_errors("A failure of this run would recur in the next one"):
                files.touch(mark)
        self._files = None  # nothing is trained, and a new emergency checkpoint would lack the mark
        has_failed = False
        try:
            complete()
            self._strategy.wait("the hooks at the end of a resumed run")
        except Exception:  # not a signal, after which the next run tries again
            has_failed = True
            log.warning("No batch was left to train, so hooks ran without one. Resume again to skip them.")
            raise
        finally:
            if not has_failed:
                with suppress(OSError):  # all ranks of the node try
                    files.rm(mark)

    def _end_fit(self) -> None:
        self._files = self._swapped = self._make_up = None
        self._has_regular = False

    def note_regular(self, path: str, disk: PluginDisk) -> None:
        """Note a regular checkpoint of the current step, from which training can resume."""
        strategy = self._strategy
        strategy.running.failure.note_checkpoint()
        # only the writer learns when an asynchronous plugin has finished
        if self._files is not None and (strategy.is_global_zero or not disk.writes_later):
            disk.after_writing(partial(self._files.note_regular, path, strategy.module.global_step))

    def _save_together(self, signal: str) -> None:
        """Save a regular checkpoint at the common step after a ``signal``; a collective.

        That needs the network and all ranks, and may take longer than a scheduler waits. So each node first saves its
        emergency checkpoint, and keeps it unless the regular one has reached its disk.
        """
        strategy, run, trainer = self._strategy, self._strategy.running, self._strategy.module.trainer
        run.failure.shield()
        run.closing.enter_context(announcing_save())
        files, callback = self._files, self._directory.saver(trainer)
        if files is not None and not (run.replica.sharded or run.damaged_tensors()):
            with changed(run, serves=True):
                lacks = run.exchange.has_server_optimizer
                totals = totals_of(run.exchange.stats)
                salvage = Salvage(run_id=run.id, doubt=run.failure.doubt(), totals=totals, lacks_server_state=lacks)
                self._save(files, salvage, provisional=True)
        name = "" if callback is None else stop_name(run.id, callback.FILE_EXTENSION)
        with interruptions.between_batches(trainer, {_SIGNAL: {_NAME: name} | self._end(loaders.epoch_of(trainer))}):
            interruptions.save_as_on_exception(trainer, KeyboardInterrupt() if signal == "SIGINT" else terminated())
            interruptions.skip_saves_on_exception(trainer, run.closing)
            if files is None or callback is None:
                return
            path = os.path.join(str(callback.dirpath), name)
            trainer.save_checkpoint(path, weights_only=False)
        if PluginDisk(strategy.checkpoint_io).writes_later:
            strategy.checkpoint_io.teardown()  # waits for the write
        strategy.wait("the checkpoint after a signal")
        self._has_regular = name in names_in(self._directory.path(trainer, callback))
        if self._has_regular:
            files.withdraw()
        if strategy.is_global_zero:
            how = files.how_to_resume(path)
            log.warning("Saved a checkpoint at step %d after %s. Resume with `%s`.", trainer.global_step, signal, how)

    def _end(self, epochs: int) -> dict[str, Any]:
        """Return whether the run has stopped early, and whether it would go on after so many complete ``epochs``."""
        trainer = self._strategy.module.trainer
        batches = self._strategy.batches
        is_validated = batches is not None and batches.context is not None and batches.context.is_validated
        stops = is_validated and missed_validation.is_out_of_patience(trainer)
        return {_STOPS: stops, _CONTINUES: not stops and missed_validation.has_batches_left(trainer, epochs)}

    def before_hooks(self, error: BaseException) -> None:
        """Notify the other ranks, and prepare the module for ``on_exception`` hooks that save it."""
        self._report(error)
        run, is_healthy = self._strategy.running, False
        with logging_errors("The replica could not be restored"):
            self.swap_back()
            if run.context is not None:
                run.context.before_exception_hooks()
            is_healthy = not run.damaged_tensors()
        if not is_healthy:
            interruptions.skip_saves_on_exception(self._strategy.module.trainer, run.closing)

    def abort(self, error: BaseException, end_evaluation: Callable[[], None]) -> None:
        """Run the rest of the failure path, after the ``on_exception`` hooks."""
        self._report(error)
        write = None if self._files is None or self._has_regular else partial(self._save, self._files)
        self._strategy.running.abort(error, write, partial(self._restore, end_evaluation))

    @property
    def _has_children(self) -> bool:
        launcher = self._strategy.launcher
        return isinstance(launcher, _SubprocessScriptLauncher) and bool(launcher.procs)

    def _is_for_all(self) -> bool:
        """Whether SIGTERM has reached the process that has started the ranks, and so is meant for the whole run."""
        launcher: Any = self._strategy.launcher
        return self._has_children or (hasattr(launcher, "termination") and launcher.termination.is_requested())

    def _report(self, error: BaseException) -> None:
        if isinstance(error, SIGTERMException) and not error.code:  # Lightning's exception has the exit code 0
            error.code = TERMINATED
        launcher: Any = self._strategy.launcher
        failure = self._strategy.running.failure
        failure.report(error, spreads_signals=True, launches=self._is_for_all())
        if self._has_children and failure.others_continue:
            launcher.left = True

    def _restore(self, end_evaluation: Callable[[], None]) -> str:
        if (swapped := self._swapped) is None:
            end_evaluation()
            return ""
        swapped.swap_back()  # again, because a subclass may swap in its own `on_exception`
        end_evaluation()
        swapped.leave_eval_mode()
        return "" if swapped.are_restored() else "a hook has replaced the weights for the interrupted validation"

    def _save(self, files: EmergencyCheckpoints, salvage: Salvage, provisional: bool = False) -> None:
        strategy, trainer = self._strategy, self._strategy.module.trainer
        checkpoint = interruptions.dump_interrupted(trainer)
        progress = trainer.fit_loop.epoch_loop.batch_progress
        with changed(progress, is_last_batch=progress.is_last_batch and not loaders.is_in_step(trainer)):
            position = {} if strategy.batches is None else strategy.batches.state(alone=True)
        position |= self._end(checkpoint["loops"]["fit_loop"]["epoch_progress"]["current"]["processed"])
        if strategy.batches is not None and (context := strategy.batches.context) is not None:
            position[_MISSED] = missed_validation.find_missed(trainer, context.is_validated)

        def write(path: str, entry: dict[str, Any]) -> None:
            PluginDisk(strategy.checkpoint_io).write(checkpoint | {KEY: self._entry() | position | entry}, path)

        files.save(salvage, trainer.global_step, write, provisional)
