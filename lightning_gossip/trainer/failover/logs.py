"""One log for the whole run, whichever rank writes it.

All ranks learn the versions (run ids) of rank 0's loggers at the start. A successor takes over only at the next
barrier, which may be an epoch after the loss. So the other ranks keep what they would have logged, rank 0 notes in the
run's store how far it has written, and the successor writes the rest.
"""

import logging
import zlib
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.trainer.internals import loggers
from lightning_gossip.trainer.internals.names import pl

log = logging.getLogger(__name__)

_KEPT = 100
"""Entries of a backlog that outlast a barrier: a slow rank 0 logs the steps that it has missed right after one."""

_opened: WeakValueDictionary[int, pl.loggers.Logger] = WeakValueDictionary()
"""Loggers that some rank has opened in this or an earlier call of the Trainer, by their ``id``."""


class SharedLogs:
    """Lets this rank continue the logs of another one, in one call of the Trainer."""

    def __init__(self, trainer: pl.Trainer, membership: ElasticMembership) -> None:
        self._trainer = trainer
        self._membership = membership
        self._loggers = {f"{index}/{type(logger).__name__}": logger for index, logger in enumerate(trainer.loggers)}
        self._backlogs: list[_Backlog] = []
        self._versions: dict[str, Any] = {}

    def install(self, closing: ExitStack) -> None:
        """Follow the changes of members. Rank 0 may have returned since the last call, and then continues the logs."""
        if self._trainer.is_global_zero:
            self._reopen()
        self._membership.after_barriers.append(self._after_barrier)
        loggers.before_opening(self._trainer, closing, partial(self._share, closing))

    def _share(self, closing: ExitStack) -> None:
        """Give all ranks the versions of rank 0's loggers; a collective."""
        runs = None
        while runs is None:  # rank 0 was lost before it arrived
            own = loggers.open_runs(self._loggers) if self._trainer.is_global_zero else None
            runs = self._membership.gather(own, "the versions of the loggers")[0]
        for name, logger in self._loggers.items():
            if name in runs:
                self._versions[name], _opened[id(logger)] = runs[name]["version"], logger
                if not self._trainer.is_global_zero:
                    loggers.point_to_run(logger, **runs[name])
            if self._trainer.is_global_zero or loggers.writes_on_rank_zero_only(logger):
                backlog = _Backlog(name, logger, self._trainer, self._membership)
                self._backlogs.append(backlog)
                backlog.install(closing)
            else:
                loggers.save_atomically(logger, closing)

    def _reopen(self) -> None:
        for name, logger in self._loggers.items():
            if id(logger) not in _opened:
                continue
            loggers.reopen(logger)
            if self._versions.get(name) not in (None, logger.version):
                log.warning(
                    "%s cannot resume the run %s of the lost rank, and logs to %s. Give the logger a fixed run id, or"
                    " a setter for its `version` property.",
                    type(logger).__name__,
                    self._versions[name],
                    logger.version,
                )

    def _after_barrier(self, before: tuple[int, ...]) -> None:
        if self._membership.members[0] == before[0]:
            for backlog in self._backlogs:
                backlog.trim()
        elif self._trainer.is_global_zero:
            self._reopen()
            for backlog in self._backlogs:
                backlog.write_missing()


class _Entry(NamedTuple):
    """A call of a logger. Calls with the same metric names are one series, whose steps increase."""

    series: str
    step: int
    write: Callable[[], None]


class _Backlog:
    """Keeps the calls of one logger while another rank writes, and notes the progress while this one does."""

    def __init__(self, name: str, logger: pl.loggers.Logger, trainer: pl.Trainer, membership: ElasticMembership):
        self._name = name
        self._logger = logger
        self._trainer = trainer
        self._membership = membership
        self._entries: list[_Entry] = []
        self._unsaved: dict[str, int] = {}

    def install(self, closing: ExitStack) -> None:
        """Follow the calls of the logger."""
        loggers.wrap_logging(self._logger, closing, self._log_metrics, self._log_hyperparams)
        loggers.save_atomically(self._logger, closing, then=self._note_progress)

    def _log_metrics(self, method: Callable[..., None], metrics: Mapping[str, Any], *args: Any, **kwargs: Any) -> None:
        step = args[0] if args else kwargs.get("step")
        names = zlib.crc32(repr(sorted(map(str, metrics))).encode())
        write = partial(method, dict(metrics), *args, **kwargs)
        self._log(_Entry(f"logged/{self._name}/{names}", self._trainer.global_step if step is None else step, write))

    def _log_hyperparams(self, method: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        write = partial(method, *args, **kwargs)
        self._log(_Entry(f"logged/{self._name}/hyperparameters", self._trainer.global_step, write))

    def _log(self, entry: _Entry) -> None:
        entry.write()
        if self._trainer.is_global_zero:
            self._unsaved[entry.series] = int(entry.step)
        else:
            self._entries.append(entry)

    def _note_progress(self) -> None:
        while self._unsaved and not self._membership.failed:
            series, step = self._unsaved.popitem()
            self._membership.coordinator.leave_note(series, str(step))

    def trim(self) -> None:
        """Forget old entries; called when the writing rank has passed a barrier."""
        del self._entries[:-_KEPT]

    def write_missing(self) -> None:
        """Write the entries that the lost rank has not saved."""
        entries, self._entries = self._entries, []
        read = self._membership.coordinator.read_note
        saved = {series: int(read(series) or -1) for series in {entry.series for entry in entries}}
        for entry in entries:
            if entry.step > saved[entry.series]:
                self._log(entry)
        if self._unsaved:  # TensorBoardLogger writes `hparams.yaml` only in its first save, even if it has none yet
            self._logger.save()
