"""Writes a checkpoint and its replica files on all ranks together, and removes earlier ones."""

import os
import uuid
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from lightning_gossip.checkpointing.content import CONTENT, record_of
from lightning_gossip.checkpointing.disk import KEY, Disk, local_path, names_in, replica_folder, replica_path, resolved
from lightning_gossip.checkpointing.loading import Loaded, Loading, Ranks
from lightning_gossip.checkpointing.references import Duplicates, Reference
from lightning_gossip.checkpointing.removal import FIRST_RANK, Removal, Users
from lightning_gossip.checkpointing.trees import Keys, replaced
from lightning_gossip.coordination.collectives import gathered_json
from lightning_gossip.coordination.stop import RunStopped
from lightning_gossip.formats import NUMBERED

_TORCH_FILES = Disk()
_COMPLETE = "replica files are complete"


class _MembersChanged(Exception):
    """Ends an attempt to save before its checkpoint appears."""


class CheckpointWriter:
    """Saves and loads checkpoints with a replica file for each rank.

    Args:
        ranks: who takes part.
    """

    def __init__(self, ranks: Ranks) -> None:
        self._ranks = ranks
        self._removal = Removal()
        self._tidies_for_first = False  # whether this rank removes files on a disk that the first rank does not see

    def save(
        self,
        path: str | os.PathLike[str],
        checkpoint: dict[str, Any],
        replica: Callable[[], dict[str, Any]] | None,
        disk: Disk = _TORCH_FILES,
        known: Mapping[Keys, Reference] | None = None,
        own_paths: bool = False,
        is_folder: bool = False,
    ) -> tuple[str, str]:
        """Write replica files and a checkpoint, which appears last; a collective. If a rank is lost, all begin again.

        Args:
            path: the path of the checkpoint; the first rank's counts.
            checkpoint: its contents, on the first rank. Its entry under :data:`KEY` gets the save id, the ranks,
                and a record of the other contents.
            replica: returns the contents of this rank's file; None, on all ranks, to write ``checkpoint`` as it is.
            disk: writes the files.
            known: tensors of the replica that are parts of the checkpoint's.
            own_paths: whether each rank writes beside its own ``path``, as nodes may name folders differently.
            is_folder: whether users copy and rename the folder of ``path`` as the checkpoint. The replica sets of files
                with the same name in sibling folders are then kept.

        Returns:
            The path and the save id.

        Raises:
            OSError: if a file cannot be written. Earlier checkpoints stay.
        """
        if is_folder:
            local = local_path(path)
            if local is not None:
                for file in local.parent.parent.glob(f"*/{local.name}"):
                    self._removal.note_loaded(str(file))
        while (saved := self._attempt(str(path), checkpoint, replica, disk, known or {}, own_paths)) is None:
            pass
        return saved

    def _attempt(
        self,
        path: str,
        checkpoint: dict[str, Any],
        replica: Callable[[], dict[str, Any]] | None,
        disk: Disk,
        known: Mapping[Keys, Reference],
        own_paths: bool,
    ) -> tuple[str, str] | None:
        ranks = self._ranks
        members = self._ranks.members()
        is_first = ranks.is_first()
        own_id = uuid.uuid4().hex[:16]
        own = {} if replica is None else replica()
        duplicates = Duplicates(ranks.rank(), own, checkpoint if is_first and own else {}, known)

        def agree() -> tuple[str, str, dict[Keys, Reference]]:
            if is_first:  # before any rank can write: its asynchronous writer may still be removing unused saves
                self._removal.begin(path, own_id)
            paths, ids, marks = zip(*gathered_json((path, own_id, duplicates.marks)), strict=True)
            return paths[0], ids[0], duplicates.references(marks)

        firsts, save_id, references = ranks.collective("the id of a checkpoint", agree)
        path = path if own_paths else firsts
        self._removal.begin(path, save_id)
        if ranks.members() != members:
            return None
        folder = f"{replica_folder(path)}/{save_id}"
        writes = handed_over = False
        others_write = replica is not None

        def wait() -> None:
            nonlocal writes, others_write
            if replica is not None:
                ranks.wait(_COMPLETE)
                others_write = False
                if ranks.members() != members:  # other files may refer to that of the lost rank
                    raise _MembersChanged
                self._find_duty(folder)
            writes = is_first

        try:
            if replica is not None:
                plain = {keys: tuple(where) for keys, where in references.items()}
                stored = replaced(own, dict.fromkeys(references))
                entry = stored.get(KEY, {}) | {"save_id": save_id, "rank": ranks.rank(), "references": plain}
                entry[FIRST_RANK] = members[0]
                disk.write(stored | {KEY: entry | NUMBERED}, replica_path(folder, ranks.rank()))
                saved = {"save_id": save_id, "world_size": len(members), "ranks": list(members), "path": resolved(path)}
                saved[CONTENT] = record_of(checkpoint) if is_first else None
                checkpoint = checkpoint | {KEY: checkpoint.get(KEY, {}) | saved | NUMBERED}
            if is_first:  # it writes while the others, whose replica files are larger, still do
                disk.write_checkpoint(checkpoint, path, wait, partial(self._written, disk, path, save_id))
                handed_over = True
            else:
                wait()
        except _MembersChanged:
            return None
        except OSError:
            if is_first and others_write:  # so that it can free the space of their files, on a disk that may be full
                with suppress(RunStopped):
                    ranks.wait(_COMPLETE)
                others_write = False
            raise
        except RunStopped as stopped:
            others_write = stopped.stop.kind == "lost"
            raise
        finally:
            if not handed_over:
                self._removal.end(path, save_id, written=False, is_writer=writes)
                if is_first and not others_write:  # else removing the folder would make healthy ranks fail too
                    with suppress(OSError):
                        self._removal.tidy(disk, path)
        self._tidy(path, disk)
        return (path, save_id) if members[0] in ranks.members() else None  # else it may not have finished

    def _find_duty(self, folder: str) -> None:
        """Let the first of the ranks whose files are in ``folder`` remove the old files of this disk."""
        names = names_in(folder)
        here = [rank for rank in self._ranks.members() if os.path.basename(replica_path(folder, rank)) in names]
        self._tidies_for_first = here[:1] == [self._ranks.rank()] and not self._ranks.is_first()

    def _written(self, disk: Disk, path: str, save_id: str) -> None:
        self._removal.end(path, save_id, written=True)
        if disk.writes_later:  # no other save may follow
            self._removal.tidy(disk, path)

    def _tidy(self, path: str, disk: Disk) -> None:
        """Remove on each node the replica sets at and beside ``path`` whose checkpoints are gone; a collective."""
        ranks = self._ranks
        first = self._ranks.members()[0]
        users: Users | None = self._removal.tidy(disk, path) if ranks.is_first() else None
        told = ranks.gather("the checkpoint is written", users).get(first)
        if told is not None and self._tidies_for_first:
            self._removal.learn(first, told)
            self._removal.tidy(disk, path)

    def forget(self, path: str | os.PathLike[str], disk: Disk = _TORCH_FILES) -> None:
        """Remove this node's replica files of a checkpoint that the first rank has removed, unless it has a copy."""
        if self._ranks.is_first() or (self._tidies_for_first and self._removal.has_saved_beside(str(path))):
            self._removal.note_removed(str(path))
            self._removal.tidy(disk, str(path))

    def load(
        self,
        path: str | os.PathLike[str],
        disk: Disk = _TORCH_FILES,
        refusal: Callable[[Mapping[str, Any]], str] = lambda entry: "",
        replicas: bool = True,
        mapped: bool = False,
        by_rank: bool = False,
        source: int | None = None,
    ) -> Loaded:
        """Return each rank's replica from the checkpoint of the first rank that has one, or else that checkpoint.

        A collective.

        Args:
            path: the path of the checkpoint on this rank's disk.
            disk: reads the files.
            refusal: returns why the ranks cannot continue from a checkpoint, by the entry under :data:`KEY` of its
                checkpoint, and then of a replica file; empty if they can.
            replicas: whether to look for replica files.
            mapped: whether the checkpoint's tensors may stay on the disk until they are used.
            by_rank: whether a rank gets its own replica, and not that of its place among the members, if the same
                ranks have saved; for loops that divide their data by rank.
            source: the rank whose checkpoint counts, if it has one, in place of the first.

        Raises:
            FileNotFoundError: on all ranks, if none has the checkpoint.
        """
        self._removal.note_loaded(str(path))
        loading = Loading(self._ranks, disk, str(path), by_rank, source)
        loaded = loading.load(refusal if replicas else None, mapped)
        if loading.decided_by != self._ranks.members()[0]:
            self._removal.keep_earlier()
        return loaded
