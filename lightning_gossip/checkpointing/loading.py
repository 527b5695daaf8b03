"""Loads a checkpoint on all ranks: each reads what its own disk has, and gets the rest from the others."""

import contextlib
import copy
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor

from lightning_gossip.checkpointing.content import CONTENT, first_change, hash_of, record_of
from lightning_gossip.checkpointing.disk import (
    KEY,
    Disk,
    ReplicaFileError,
    find_save,
    local_path,
    read_checkpoint,
    read_replica,
)
from lightning_gossip.checkpointing.emergency import OUTER
from lightning_gossip.checkpointing.references import CHECKPOINT, Reference, references_in
from lightning_gossip.checkpointing.transfer import broadcast_tree
from lightning_gossip.checkpointing.trees import Keys, at, replaced
from lightning_gossip.coordination.collectives import gathered
from lightning_gossip.formats.checkpoints import change_without_record
from lightning_gossip.host.records import Record


@dataclass(frozen=True)
class Ranks:
    """The ranks that save or load together.

    Attributes:
        rank: returns that of this process.
        members: returns those that took part in the last collective; the first one writes checkpoints.
        collective: calls a function on all members at once, with a reason in words, as a membership does.
        wait: waits for all members, with a reason in words.
        plain_values: returns small values of all members at the cost of a barrier, as a membership does; else None,
            as after a ``fit``, when there is no membership.
    """

    rank: Callable[[], int]
    members: Callable[[], tuple[int, ...]]
    collective: Callable[[str, Callable[[], Any]], Any]
    wait: Callable[[str], None]
    plain_values: Callable[[Any, str], list[Any] | None] = lambda value, reason: None

    def is_first(self) -> bool:
        """Whether this rank writes checkpoints."""
        return self.rank() == self.members()[0]

    def gather(self, reason: str, value: Any) -> dict[int, Any]:
        """Return the value of each member, by rank; a collective."""
        own = self.rank(), value
        return dict(self.plain_values(own, reason) or self.collective(reason, partial(gathered, own)))


@dataclass(frozen=True)
class Loaded:
    """What a rank continues from. All ranks get their replicas, or all get the checkpoint.

    Attributes:
        replica: the complete contents of this rank's replica file, or None.
        checkpoint: the contents of the checkpoint if there is no ``replica``; else empty.
        problem: why the replica files cannot be used; empty if they can, or if none were expected.
        path: the path of the ``checkpoint``, on the disk from which it was read.
    """

    replica: dict[str, Any] | None
    checkpoint: dict[str, Any]
    problem: str = ""
    path: str = ""


class Loading:
    """One load of the checkpoint at ``path``, on one rank."""

    def __init__(self, ranks: Ranks, disk: Disk, path: str, by_rank: bool, source: int | None) -> None:
        self._ranks = ranks
        self._disk = disk
        self._path = path
        self._by_rank = by_rank
        self._source = source
        self._files: dict[int, dict[str, Any] | None] = {}  # None if this disk lacks it
        self._errors: dict[int, str] = {}
        self._save_id = self._folder = ""
        self._content: Record = {}  # of the checkpoint on this disk
        self.decided_by = -1
        """The rank whose checkpoint counts."""

    def load(self, refusal: Callable[[Mapping[str, Any]], str] | None, mapped: bool) -> Loaded:
        """See :meth:`CheckpointWriter.load`; without ``refusal``, no replica files are read."""
        entry, paths = self._agree()
        problem = ""
        if entry is not None and refusal is not None:
            replica: dict[str, Any] = {}
            if not (problem := refusal(entry) or self._other_ranks(entry)):
                replica, problem = self._replica(entry, paths, refusal)
            if not problem:
                return Loaded(replica, {})
        if not mapped and self._disk.maps(self._path) and self._files[CHECKPOINT] is not None:
            self._files[CHECKPOINT] = read_checkpoint(self._disk, self._path)  # else optimizers keep it mapped
        whole = Reference(CHECKPOINT, ())
        found = self._fetch([whole])
        if whole not in found:
            raise RuntimeError(f"The rank that has {self._path} was lost. Start the run again.")
        return Loaded(None, found[whole], problem, paths[1])

    def _agree(self) -> tuple[dict[str, Any] | None, list[str]]:
        """Return this package's entry in the checkpoint that decides, and paths that it has or had."""
        own: dict[str, Any] | None = None
        failure: Exception | None = None
        state: dict[str, Any] | None = None
        try:
            own = read_checkpoint(self._disk, self._path, mapped=True)
            self._content = record_of(own)
            # all ranks gather the entry, and the outer state is twice the size of the model
            entry = own.get(KEY) and {name: value for name, value in own[KEY].items() if name not in (OUTER, CONTENT)}
            save_id = (entry or {}).get("save_id")
            state = {"entry": entry, "path": self._path, "id": f"{save_id} {hash_of(self._content)}"}
        except Exception as error:  # noqa: BLE001 - raised below, unless another rank's checkpoint decides
            failure = error
            if not isinstance(error, FileNotFoundError):
                state = {"error": f"{type(error).__name__}: {error}"}
        states = self._ranks.gather("the checkpoint to load", state)
        having = [rank for rank, each in states.items() if each]
        rank = next((rank for rank in (self._source, *having) if rank in having), self._ranks.rank())
        decides = states[rank] or {}
        if "id" not in decides:
            if failure is not None and (state is not None or not decides):
                raise failure
            raise RuntimeError(f"Rank {rank} cannot read {self._path}. {decides['error']}")
        self._files[CHECKPOINT] = own if state is not None and state.get("id") == decides["id"] else None
        self.decided_by, entry = rank, decides["entry"]
        had = str((entry or {}).get("path", self._path))  # from the file, so it must not lead to another host
        is_near = ("://" not in had and "::" not in had) or had.rpartition("/")[0] == self._path.rpartition("/")[0]
        return entry, [self._path, decides["path"], *([had] if is_near else [])]

    def _other_ranks(self, entry: Mapping[str, Any]) -> str:
        saved = entry["world_size"]
        present = len(self._ranks.members())
        return "" if saved == present else f"it was saved by {saved} ranks, and there are {present} now"

    def _replica(
        self, entry: Mapping[str, Any], paths: list[str], refusal: Callable[[Mapping[str, Any]], str]
    ) -> tuple[dict[str, Any], str]:
        """Return this rank's complete replica, and why any rank has none."""
        members = self._ranks.members()
        ranks = list(entry["ranks"])
        if self._by_rank and set(ranks) == set(members):  # a rank that had rejoined was the last member
            ranks = list(members)
        self._folder = find_save(entry["save_id"], *paths)
        self._save_id = entry["save_id"]
        own = Reference(ranks[members.index(self._ranks.rank())], ())
        self._open(own.file, mapped=False)
        replica = self._fetch([own]).get(own)
        problem = self._errors[own.file] if replica is None else refusal({**entry, **replica[KEY]})
        if problem := self._problems(self._change() or problem):  # before large parts are sent
            return {}, problem
        references = references_in((replica or {})[KEY])
        found = self._fetch(references.values())
        lacking = [where for where in references.values() if where not in found]
        if lacking:
            problem = self._errors.get(lacking[0].file) or f"{self._path} lacks {lacking[0].keys}"
        if problem := self._problems(problem) or self._other_ranks(entry):
            return {}, problem
        whole = replaced(replica, {keys: _own_copy(found[where], where) for keys, where in references.items()})
        return whole | {KEY: whole[KEY] | {"ranks": ranks}}, ""

    def _change(self) -> str:
        """On the rank whose checkpoint decides, return how it has changed since the replica files were saved."""
        checkpoint = self._files[CHECKPOINT]
        if checkpoint is None or self._ranks.rank() != self.decided_by:
            return ""
        if (saved := checkpoint[KEY][CONTENT]) is None:
            first = self._open(checkpoint[KEY]["ranks"][0]) or {}
            return change_without_record(checkpoint, first, None if self._disk.may_convert else local_path(self._path))
        place = first_change(saved, self._content, self._disk.may_convert)
        return "" if place is None else f"its `{place}` has changed since they were saved"

    def _problems(self, own: str) -> str:
        problems = self._ranks.gather("the replica files", own).values()
        return "; ".join(dict.fromkeys(filter(None, problems)))

    def _open(self, file: int, mapped: bool = True) -> dict[str, Any] | None:
        if file not in self._files:
            try:
                self._files[file] = read_replica(self._disk, self._folder, self._save_id, file, mapped)
            except ReplicaFileError as error:
                self._errors[file] = str(error)
                self._files[file] = None
        return self._files[file]

    def _on_disk(self, wanted: Collection[Reference]) -> dict[Reference, Any]:
        found = {}
        for where in wanted:
            if (contents := self._open(where.file)) is not None:
                with contextlib.suppress(KeyError, IndexError):  # a plugin may have left it out
                    found[where] = at(contents, where.keys)
        return found

    def _fetch(self, wanted: Collection[Reference]) -> dict[Reference, Any]:
        """Return those of the ``wanted`` values that any rank's disk has, whole; a collective."""
        found = self._on_disk(wanted)
        lacking = {(where.file, where.keys) for where in wanted if where not in found}
        asked = self._ranks.gather("what the disks lack", lacking).values()
        if not any(asked):
            return found
        offered = self._on_disk([Reference(*each) for each in set().union(*asked)])
        received = self._ranks.collective("the transfer of a checkpoint", partial(_exchange, offered, lacking))
        return {where: received[where[:2]] for where in wanted if where[:2] in received} | found


def _exchange(offered: Mapping[Reference, Any], lacking: Collection[tuple[int, Keys]]) -> dict[Any, Any]:
    """Let the first rank that has a value send it; return those that this rank lacks. A collective."""
    received: dict[Any, Any] = {}
    sent: set[Reference] = set()
    for source, theirs in enumerate(gathered(list(map(tuple, offered)))):
        if new := [where for where in map(Reference._make, theirs) if where not in sent]:
            sent.update(new)
            values = broadcast_tree([offered.get(where) for where in new], source)
            received |= {where[:2]: value for where, value in zip(new, values, strict=True) if where[:2] in lacking}
    return received


def _own_copy(value: Any, where: Reference) -> Any:
    """Return a value that shares no memory with a file, nor with another value that refers to the same one."""
    if not isinstance(value, Tensor):
        return copy.deepcopy(value)
    return (value if where.part is None else value.narrow(*where.part)).clone()
