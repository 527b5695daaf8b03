"""Access to Lightning's internals that read a clock after every batch.

``max_time``, ``train_time_interval`` and a ``val_check_interval`` in time would ask rank 0 each time, or differ between
ranks. Here each rank reads its own clock, and all act together once one has found something :meth:`Timers.due`.
"""

import math
import time
from collections.abc import Callable, Collection
from contextlib import ExitStack
from functools import partial
from typing import Any

from lightning_gossip.host.attributes import changed
from lightning_gossip.trainer.internals.counters import VALIDATION, callbacks_of, save_at_step
from lightning_gossip.trainer.internals.loaders import is_in_batch
from lightning_gossip.trainer.internals.names import ModelCheckpoint, pl, rank_zero_info
from lightning_gossip.trainer.internals.patches import around, assign, within

STOP = "stop"


class Timers:
    """Takes the clock from Lightning's loop and callbacks, in a ``fit``."""

    def __init__(self, trainer: pl.Trainer) -> None:
        self._trainer = trainer
        timers = callbacks_of(trainer, pl.callbacks.Timer)
        savers = callbacks_of(trainer, ModelCheckpoint)
        self._limits = [timer for timer in timers if timer._duration is not None and timer._interval == "step"]
        self._savers = [callback for callback in savers if callback._train_time_interval is not None]
        self._validates_after: float | None = getattr(trainer, "_val_check_time_interval", None)

    def __bool__(self) -> bool:
        return bool(self._limits or self._savers or self._validates_after is not None)

    def install(self, closing: ExitStack) -> None:
        """Keep Lightning from acting on its own clock after a batch."""

        def check_limit(check: Callable[[pl.Trainer], None], trainer: pl.Trainer) -> None:
            if not is_in_batch(trainer):
                check(trainer)

        def check_validation(check: Callable[[Any], bool], fetcher: Any) -> bool:
            with changed(self._trainer, _last_val_time=math.inf):
                return check(fetcher)

        for timer in self._limits:
            around(closing, timer, "_check_time_remaining", check_limit)
        for callback in self._savers:
            within(closing, callback, "on_train_batch_end", partial(changed, callback, _train_time_interval=None))
        if self._validates_after is not None:
            around(closing, self._trainer.fit_loop.epoch_loop, "_should_check_val_fx", check_validation)

    def due(self) -> list[str]:
        """Return the names of what is due by this rank's clock."""
        trainer = self._trainer
        now = time.monotonic()
        found = {STOP: not trainer.should_stop and any((timer.time_remaining() or 0) <= 0 for timer in self._limits)}
        for index, callback in enumerate(self._savers):
            checked, interval = callback._last_time_checked, callback._train_time_interval
            found[str(index)] = (
                checked is not None and interval is not None and now - checked >= interval.total_seconds()
            )
        if self._validates_after is not None and trainer.fit_loop.epoch_loop._should_check_val_epoch():
            found[VALIDATION] = now - vars(trainer)["_last_val_time"] >= self._validates_after
        return [name for name, is_due in found.items() if is_due]

    def stop_and_save(self, due: Collection[str]) -> None:
        """Do these if they are ``due`` on any rank; called on all ranks."""
        if STOP in due:
            self._trainer.should_stop = True
            if any(timer._verbose for timer in self._limits):
                seconds = self._limits[0].time_elapsed()
                rank_zero_info(f"Time limit reached after {seconds:.0f} s. Signaling Trainer to stop.")
        for index, callback in enumerate(self._savers):
            if str(index) in due:
                assign(callback, _last_time_checked=-math.inf)
                save_at_step(self._trainer, callback)
                assign(callback, _last_time_checked=time.monotonic())
