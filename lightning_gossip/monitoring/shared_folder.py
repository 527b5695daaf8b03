"""The part of a logger that decides where it writes: in the folder of the corresponding logger of rank 0."""

import os
import warnings
import weakref
from collections.abc import Callable
from typing import Any, cast, override

import torch.distributed as dist
from torch.distributed import Store

from lightning_gossip.formats import NUMBERED, pickles
from lightning_gossip.monitoring import logger_keys, run_folder
from lightning_gossip.monitoring.run_folder import GroupStore, RunFolder
from lightning_gossip.trainer import rank_loggers
from lightning_gossip.trainer.internals.names import TensorBoardLogger, get_filesystem, pl, rank_zero_only


class SharedFolderLogger(TensorBoardLogger, rank_loggers.RankLogger):
    """Has the same ``log_dir`` on all ranks. :class:`~.loggers.RankTensorBoardLogger` describes the rules."""

    _precedes_group = False  # whether the logger was constructed before the process group
    _follows_trainer = False  # whether a Trainer has settled the folder
    _has_waited = False  # in vain, for a logger of rank 0 with the same line or arguments

    def __init__(self, **arguments: Any) -> None:
        super().__init__(**arguments)
        self._key = logger_keys.next_key(self._root_dir, self._name, self._version, self._sub_dir)
        self._precedes_group = not _is_connected()
        self._given_version = self._version
        self._start_time = run_folder.utc_now()
        self._reservation: Callable[[], object] | None = None
        self._agreed_in: Store | None = None
        self._first_of_host = False
        if logging_rank() == 0:
            self._choose()
            self._agree()
        elif run_folder.group_store() is None:
            folder = run_folder.handed_on(self._key, or_only=True)
            if folder:
                self._adopt(folder)

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        return pickles.reduced(self)

    @override
    def __getstate__(self) -> dict[str, Any]:
        of_this_process = {"_reservation": None, "_agreed_in": None, "_follows_trainer": False}
        return super().__getstate__() | of_this_process | NUMBERED

    def __setstate__(self, state: dict[str, Any]) -> None:
        attributes = pickles.logger_state(state)
        del attributes["format"]
        vars(self).update(attributes)
        logger_keys.keys.add(self._key)

    def _choose(self) -> RunFolder:
        """Reserve a version on rank 0 if there is none yet. Return the folder, and put it into the environment."""
        if self._version is None:
            root = self._expanded(self._name)
            self._version = run_folder.reserve_version(root)
            reserved = os.path.join(root, f"version_{self._version}")
            self._reservation = weakref.finalize(self, run_folder.remove_if_empty, reserved, os.getpid())
        folder = self._folder()
        run_folder.pass_on(self._key, folder)
        return folder

    def _folder(self) -> RunFolder:
        return RunFolder(self._root_dir, self._name, cast("int | str", self._version), self._start_time, self._sub_dir)

    @override
    def share_folder(self, trainer: pl.Trainer, store: Store) -> None:
        """Use the folder of rank 0's logger. The Trainer calls this at the start of ``fit``, ``test`` and so on."""
        self._follows_trainer = True
        own = [logger for logger in trainer.loggers if isinstance(logger, SharedFolderLogger)]
        if trainer.is_global_zero:
            self._agree()
            run_folder.publish_of_trainer(store, [(logger._key, logger._choose()) for logger in own])
            return
        theirs = run_folder.fetch_of_trainer(store)
        if len(theirs) == len(own):
            self._use_folder(theirs[own.index(self)][1])
        elif same := [folder for key, folder in theirs if logger_keys.have_equal_arguments(key, self._key)]:
            self._use_folder(same[0])
        else:
            raise RuntimeError(
                f"The Trainer has {len(theirs)} RankTensorBoardLoggers on rank 0 and {len(own)} on rank"
                f" {trainer.global_rank}, and none of rank 0 has save_dir={self._root_dir!r} and name={self._name!r}."
                " Give the Trainer the same loggers on every rank."
            )

    def _agree(self, writes: bool = False) -> None:
        """Publish the log folder on rank 0, and read it on other ranks, once per process group and without collectives.

        ``writes`` says that the caller is about to create an event file, so the folder cannot stay provisional.
        """
        if (group := run_folder.group_store()) is None:
            folder = None if self._follows_trainer else run_folder.handed_on(self._key, or_only=logging_rank() != 0)
            if folder is not None and folder != self._folder():
                # this process joined a run in progress, so its own choice does not count, even on rank 0
                self._use_folder(folder)
        elif group.store is not self._agreed_in:
            self._first_of_host = run_folder.publish_host(group)  # rank 0 before all others: they wait for its folder
            if group.rank == 0:
                run_folder.publish(group, self._key, self._choose())
            if group.rank == 0 or self._follows_trainer or self._ask_rank_zero(group, writes):
                self._agreed_in = group.store

    def _ask_rank_zero(self, group: GroupStore, writes: bool) -> bool:
        """Use the folder of rank 0's logger with the same key, if any. Return False if the folder is provisional."""
        # Rank 0 had all its earlier loggers when the group was created. After that, it may still construct this one.
        is_complete = self._precedes_group and _is_connected()
        folder = None if self._has_waited else run_folder.fetch(group, self._key, or_only=is_complete)
        if folder is None:
            if not self._has_waited:
                warnings.warn(
                    f"Rank 0 has no RankTensorBoardLogger with rank {group.rank}'s save_dir={self._root_dir!r},"
                    f" name={self._name!r} and version={self._version!r}. Until a Trainer runs with this logger, the"
                    " ranks may have different log folders. Construct it in the same line or with the same arguments"
                    " on every rank.",
                    stacklevel=2,
                )
            self._has_waited = True
            folder = run_folder.look_up(group, self._key, or_only=writes)
        if folder is not None:
            self._use_folder(folder)
        elif self._version is None:
            self._version = run_folder.next_version(self._expanded(self._name))
        return folder is not None or writes

    def _use_folder(self, folder: RunFolder) -> None:
        """Write to ``folder``, and put it into the environment, from which ranks that join later get it."""
        self._adopt(folder)
        run_folder.pass_on(self._key, folder)

    def _adopt(self, folder: RunFolder) -> None:
        """Write to rank 0's ``folder``, and warn if this rank's arguments name another folder."""
        given = {
            "save_dir": self._root_dir,
            "name": self._name,
            "version": self._given_version,
            "sub_dir": self._sub_dir,
        }
        taken = vars(folder)
        differing = [key for key, value in given.items() if value is not None and value != taken[key]]
        if differing:
            own, theirs = (", ".join(f"{key}={values[key]!r}" for key in differing) for values in (given, taken))
            message = (
                f"RankTensorBoardLogger: rank {logging_rank()} ignores {own} and uses the values of rank 0: {theirs}"
            )
            warnings.warn(message, stacklevel=2)
        self._root_dir = folder.save_dir
        self._name = folder.name
        self._version = folder.version
        self._start_time, self._sub_dir = folder.start_time, folder.sub_dir
        self._fs = get_filesystem(self._root_dir)
        if self._given_version is not None:
            self._given_version = folder.version  # avoids a second warning
        if self._reservation is not None:
            self._reservation()
            self._reservation = None

    def _expanded(self, *folders: str) -> str:
        return os.path.expanduser(os.path.expandvars(os.path.join(self._root_dir, *filter(None, folders))))

    @property
    @override
    def save_dir(self) -> str:
        """Folder of all experiments, with variables expanded."""
        self._agree()
        return self._expanded()

    @property
    @override
    def name(self) -> str:
        """Name of the experiment; empty if there is none."""
        self._agree()
        return self._name

    @property
    @override
    def root_dir(self) -> str:
        """Folder of the experiment, which contains the version folders."""
        self._agree()
        return self._expanded(self._name)

    @property
    @override
    def version(self) -> int | str:
        """Version that rank 0 chose.

        Raises:
            RuntimeError: on other ranks, if an external launcher started them and they are not connected yet.
        """
        self._agree()
        if self._version is None:
            raise RuntimeError(
                f"Rank {logging_rank()} does not know the version yet, because rank 0 chooses it. Read `version` and "
                "`log_dir` after the Trainer has started, or pass `version=...` to the logger."
            )
        return self._version


def _is_connected() -> bool:
    return dist.is_available() and dist.is_initialized()


def logging_rank() -> int:
    """Return the rank that Lightning's loggers see. Only rank 0 writes the files that all ranks share."""
    # Lightning sets it from the launcher's environment on import, and at the latest before the first hook of a run
    return int(getattr(rank_zero_only, "rank", 0))
