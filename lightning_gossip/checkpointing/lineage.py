"""Which run a checkpoint belongs to, so that the last checkpoints of several nodes can be compared.

A run keeps the id of its first start through all resumes, and counts them. Steps alone would prefer another run in the
same directory, or the part of this run that a resume from an earlier checkpoint has abandoned.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from lightning_gossip.checkpointing.disk import number_in
from lightning_gossip.checkpointing.emergency import LACKS_SERVER, global_step_in, is_emergency, is_of_signal

LINEAGE = "lineage"
"""Key in this package's entry. It is empty or missing if the writer did not know its run."""

_FIRST_START, _RESUMES = "first_start", "resumes_of_run"


class Candidate(NamedTuple):
    """A node's last checkpoint. Of two that belong to one ``run``, the greater tuple is the better one."""

    run: int
    is_complete: bool
    resumes: int
    is_of_signal: bool  # all ranks saved it at the end, whatever steps they had counted
    step: int
    is_regular: bool


def continued(entry: Mapping[str, Any], run_id: str) -> dict[str, int]:
    """Return the lineage of a run that starts with this id, from the ``entry`` of a checkpoint or from an empty one."""
    if earlier := entry.get(LINEAGE):
        return {_FIRST_START: earlier[_FIRST_START], _RESUMES: earlier[_RESUMES] + 1}
    return {_FIRST_START: int(run_id, 16), _RESUMES: 0}


def candidate(path: str) -> tuple[Any, ...] | None:
    """Return the fields of a local file's :class:`Candidate`, which can travel with a barrier; None if it has none."""
    run = number_in(path, _FIRST_START)
    if run is None:
        return None
    is_complete = not (is_emergency(path) and number_in(path, LACKS_SERVER))
    resumes, step = number_in(path, _RESUMES) or 0, global_step_in(path) or 0
    return tuple(Candidate(run, is_complete, resumes, is_of_signal(path), step, not is_emergency(path)))


def best_of_run(candidates: Sequence[Sequence[Any] | None], first: int) -> int:
    """Return the index of the best of ``candidates`` that belongs to the same run as the one at ``first``."""
    known = {index: Candidate(*fields) for index, fields in enumerate(candidates) if fields is not None}
    if first not in known:
        return first
    own = known[first]
    best = max((index for index in known if known[index].run == own.run), key=known.__getitem__)
    # A partner may take one more step before it hears of a stop. Resuming there would skip this node's batch.
    is_same_stop = not own.is_regular and known[best] == own._replace(step=own.step + 1)
    return first if is_same_stop else best
