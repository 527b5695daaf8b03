"""Removal of the replica files to which no checkpoint refers any more.

A node keeps a replica set if a file in its directory contains the save id, whatever its name, or if the first rank says
so of a file on its own disk. Folders that another run may still be writing stay too.

The replica files of another run are removed only if their checkpoint was on this disk or on the first rank's, and is
gone from there. If it was on a node that has been lost, they may be all that is left of that run.
"""

import contextlib
import os
import re
import threading
import time
from collections import defaultdict
from collections.abc import Collection
from pathlib import Path

from lightning_gossip.checkpointing.disk import (
    SAVE_ID,
    Disk,
    local_path,
    names_in,
    number_in,
    remove_save,
    replica_folder,
    replica_path,
    save_ids_in,
    temporary_of,
)
from lightning_gossip.formats.checkpoints import first_rank

Users = dict[str, set[str]]
"""Paths of the checkpoints that refer to a replica set, by its id; none if they are known to be gone."""

FIRST_RANK = "first_rank"
"""Key, in the entry of a replica file, of the rank that writes the checkpoint."""

_UNWRITTEN = ""
"""Stands for the path of a checkpoint that is being written."""


class Removal:
    """Knows which saves on this rank's disk are in use. An asynchronous writer's thread may call it too."""

    def __init__(self) -> None:
        self._told: dict[int, Users] = {}  # by each rank that has been the first one
        self._began = time.time()
        self._lock = threading.Lock()
        self._pending: dict[str, str] = {}  # paths by save id
        self._written: dict[str, str | None] = {}  # by each path that this run saves to: the id in its checkpoint
        self._latest: dict[str, str] = {}  # the path of the last replica set in each directory
        self._loaded: set[Path] = set()
        self._keeps_earlier = False
        self._own: set[str] = set()  # the ids of this run's saves
        self._led_here: dict[str, bool] = {}  # `was_led_here` for the replica sets of other runs
        self._known_to_first: set[str] = set()  # saves whose checkpoints a first rank has or had
        self._read: dict[Path, tuple[tuple[int, ...], frozenset[str] | None]] = {}

    def begin(self, path: str, save_id: str) -> None:
        """Keep a replica set until :meth:`end`, though no checkpoint refers to it."""
        with self._lock:
            self._pending[save_id] = name = _name(path)
            self._own.add(save_id)
            self._written.setdefault(name, None)
            self._latest[_directory(path)] = path

    def end(self, path: str, save_id: str, written: bool, is_writer: bool = True) -> None:
        """Note that the checkpoint of a replica set is ``written``, or never will be."""
        with self._lock:
            self._pending.pop(save_id, None)
            if written:
                name = _name(path)
                self._written[name] = save_id
                self._read.pop(Path(name), None)
            elif is_writer:  # the file may have been replaced all the same
                self._written[_name(path)] = None

    def keep_earlier(self) -> None:
        """Keep the replica sets of earlier runs, whose checkpoints are on a disk that the first rank does not see."""
        self._keeps_earlier = True

    def note_loaded(self, path: str) -> None:
        """Keep the replica set of this checkpoint while it exists, also if it is in another directory."""
        if (local := local_path(path)) is not None:
            self._loaded.add(local)

    def learn(self, first: int, users: Users) -> None:
        """Take the result of :meth:`tidy` on the rank ``first``, whose disk this rank cannot see.

        What a lost first rank has told stays, because its disk may come back.
        """
        self._known_to_first.update(users)
        self._told[first] = {each: {name and _name(name) for name in names} for each, names in users.items()}

    def has_saved_beside(self, path: str) -> bool:
        """Whether this run has saved to the directory of ``path``, so that the first rank has told what it uses."""
        return _directory(path) in self._latest

    def note_removed(self, path: str) -> None:
        """Note that the checkpoint at ``path`` is removed, here or on the first rank's disk."""
        with self._lock:
            name = _name(path)
            self._written[name] = ""
            for users in self._told.values():
                for paths in users.values():
                    paths.discard(name)

    def tidy(self, disk: Disk, beside: str) -> Users:
        """Remove unused saves ``beside`` a path and where this run has saved; return the users of the known ones."""
        with self._lock:
            paths = {beside, *self._latest.values()}
            names = set(map(_name, paths))
            directories = {local.parent for local in map(local_path, names) if local is not None}
            files = [file for directory in directories for file in _entries(directory)]
            names |= {str(file).removesuffix(".replicas") for file in files if file.suffix == ".replicas"}
            replica_sets = {name: [each for each in names_in(replica_folder(name)) if _is_id(each)] for name in names}
            users = self._users(replica_sets, {*files, *self._loaded}) if any(replica_sets.values()) else {}
            for name, save_ids in replica_sets.items():
                for each in set(save_ids) - self._own - self._led_here.keys():
                    self._led_here[each] = each in users or was_led_here(f"{replica_folder(name)}/{each}")
                unneeded = (each for each in save_ids if not _is_needed(name, each, users.get(each, ())))
                unused = [each for each in unneeded if self._may_remove(name, each)]
                for save_id in unused:
                    with contextlib.suppress(FileNotFoundError):
                        remove_save(disk, f"{replica_folder(name)}/{save_id}")
                if unused and name not in self._pending.values():
                    local = local_path(name)
                    if local is not None:
                        with contextlib.suppress(OSError):  # fails unless the folder is empty
                            os.rmdir(replica_folder(local))
            users = {each: set() for each, is_led in self._led_here.items() if is_led} | users
            # relative paths stay relative: another node may work in another directory
            given = {_directory(path): os.path.dirname(path) for path in paths}
            return {each: {name and _within(name, given) for name in found} for each, found in users.items()}

    def _users(self, replica_sets: dict[str, list[str]], files: Collection[Path]) -> Users:
        users: Users = defaultdict(set)
        for save_id in self._pending:
            users[save_id].add(_UNWRITTEN)
        unreadable = {name for name in replica_sets if local_path(name) is None}
        for file in [*filter(os.path.isfile, files), *filter(os.path.isdir, files)]:  # a plugin may write folders
            if (found := self._ids_in(file)) is None:
                unreadable.add(str(file))
            for save_id in found or ():
                users[save_id].add(str(file))
        for name in unreadable & replica_sets.keys():  # remote, or in the format of a plugin
            written = self._written.get(name)
            for save_id in replica_sets[name]:
                if written in (None, save_id):
                    users[save_id].add(name)
        for told in self._told.values():
            for save_id, paths in told.items():
                users[save_id] |= paths
        return {save_id: paths for save_id, paths in users.items() if paths}

    def _ids_in(self, file: Path) -> frozenset[str] | None:
        try:
            status = file.stat()
        except OSError:
            return None
        version = status.st_ino, status.st_size, status.st_ctime_ns
        if self._read.get(file, ((),))[0] != version:
            settled = time.time() - status.st_ctime > 0.05  # a change within one tick of the clock keeps the version
            self._read[file] = version if settled else (), save_ids_in(file)
        return self._read[file][1]

    def _may_remove(self, name: str, save_id: str) -> bool:
        """Whether this run saves to the path ``name``, or nobody has written to this set since the run began."""
        if self._keeps_earlier:
            return save_id in self._own
        if not (save_id in self._own or save_id in self._known_to_first or self._led_here[save_id]):
            return False
        if name in self._written:
            return True
        folder = Path(replica_folder(name), save_id)
        with contextlib.suppress(OSError):
            newest = max(file.stat().st_mtime for file in (folder, *folder.iterdir()))
            return newest < self._began and not temporary_of(Path(name)).exists()
        return False


def was_led_here(folder: str) -> bool:
    """Whether the checkpoint of the replica set ``folder`` was meant for this disk, or the folder has no state."""
    names = names_in(folder)
    if (complete := next((name for name in names if name.endswith(".pt")), None)) is None:
        return True
    first = first_rank(number_in(f"{folder}/{complete}", FIRST_RANK))
    file = Path(replica_path(folder, first))
    return file.name in names or temporary_of(file).name in names


def _is_needed(name: str, save_id: str, users: Collection[str]) -> bool:
    """Whether a checkpoint needs a replica set of the path ``name``; one that was copied with its own does not."""
    here = Path(replica_folder(name), save_id)

    def has_copy(user: str) -> bool:
        with contextlib.suppress(OSError):
            there = Path(replica_folder(user), save_id)
            return bool(user) and not there.samefile(here) and _sizes(here).items() <= _sizes(there).items()
        return False

    return not all(map(has_copy, users))


def _sizes(folder: Path) -> dict[str, int]:
    return {file.name: file.lstat().st_size for file in folder.iterdir()}


def _name(path: str) -> str:
    return str(local_path(path) or path)


def _directory(path: str) -> str:
    return os.path.dirname(_name(path))


def _within(name: str, directories: dict[str, str]) -> str:
    directory, file = os.path.split(name)
    return os.path.join(directories.get(directory, directory), file)


def _entries(directory: Path) -> list[Path]:
    return [directory / name for name in names_in(str(directory))]


def _is_id(name: str) -> bool:
    return re.fullmatch(SAVE_ID, name) is not None
