"""Which checkpoint a script gets when it asks for its last one, under Lightning, in a custom loop or in Hugging Face.

1. Each rank chooses on its own disk, between the last regular checkpoint and the emergency ones (:func:`last_of`).
2. The ranks gather what they have found, as an :class:`Offer` each.
3. All choose the same rank, whose checkpoint counts: :func:`first_rank`, or :func:`furthest_rank` where the first
   rank's checkpoints may be missing or behind.
4. One rank warns if a node has a checkpoint that would have been better (:func:`warn_of_better`).

A front end knows the names of its files, and how to read their steps.
"""

import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

from lightning_gossip.checkpointing.emergency import global_step_in, is_emergency, is_marked_last
from lightning_gossip.checkpointing.lineage import best_of_run

log = logging.getLogger(__name__)

type StepIn = Callable[[str], int | None]
"""Returns the step of the checkpoint at a path; None if it is unknown."""


class Stored(NamedTuple):
    """A checkpoint on a rank's disk."""

    step: int
    path: str


class Offer(NamedTuple):
    """What a rank has found on its disk. As a plain tuple, it can travel with a barrier.

    Attributes:
        path: the checkpoint that the rank would load if it were alone.
        step: the step of that checkpoint, if it is known.
        newest: the result of :func:`newest` for the checkpoints that a warning may name.
        candidate: the result of :func:`.lineage.candidate` for ``path``, if a better one of its run may replace it.
        is_torn: whether a node lacks its part of that checkpoint.
    """

    path: str | None
    step: int | None
    newest: tuple[int, str] | None
    candidate: tuple[Any, ...] | None = None
    is_torn: bool = False


# -- on one disk ------------------------------------------------------------------------------------------------------


def last_of(regular: str | None, paths: Iterable[str], step_in: StepIn = global_step_in) -> str | None:
    """Return the local checkpoint that a script gets if it asks for its last one.

    That is the latest emergency checkpoint among ``paths`` that is marked as last, was written after the ``regular``
    one, and has more steps. Time alone would prefer a rank that left early and saved slowly, and steps alone an
    abandoned run in the same directory.
    """
    marked = list(filter(is_marked_last, paths))
    if regular is not None and marked:
        written = os.path.getmtime(regular)
        step = step_in(regular) or 0
        later = [path for path in marked if os.path.getmtime(path) >= written]
        marked = [path for path in later if (step_in(path) or 0) > step]
    return max(marked, key=os.path.getmtime) if marked else regular


def without_worse_emergencies(paths: set[str]) -> set[str]:
    """Narrow the files of which Lightning takes the latest to that of :func:`last_of`, if one is of an emergency."""
    regular = {path for path in paths if not is_emergency(path)}
    if regular == paths or None in map(global_step_in, paths):  # the step of a remote file is unknown
        return paths
    latest = max(regular, key=os.path.getmtime, default=None)
    return {str(last_of(latest, paths))}


def newest(paths: Iterable[str], step_in: StepIn = global_step_in) -> tuple[int, str] | None:
    """Return the fields of the :class:`Stored` with the highest step, as a tuple that can travel with a barrier."""
    steps = ((step_in(path), path) for path in paths)
    return max(((step, path) for step, path in steps if step is not None), default=None)


def furthest(found: Iterable[Stored], torn: Collection[str]) -> Stored | None:
    """Return the checkpoint with the most steps: a regular one among equals, and a ``torn`` one only if all are."""
    return max(found, key=lambda each: (each.path not in torn, each.step, not is_emergency(each.path)), default=None)


# -- among the ranks --------------------------------------------------------------------------------------------------


def first_rank(offers: Mapping[int, Offer]) -> int | None:
    """Return the first rank that has a checkpoint, or one with a better checkpoint of that run; None if none has."""
    ranks = list(offers)
    first = next((index for index, rank in enumerate(ranks) if offers[rank].path), None)
    if first is None:
        return None
    candidates = [offer.candidate for offer in offers.values()]
    return ranks[best_of_run(candidates, first)]


def furthest_rank(offers: Mapping[int, Offer]) -> int | None:
    """Return the first rank whose checkpoint has the most steps, preferably an untorn one; None if none has one."""
    having = [rank for rank, offer in offers.items() if offer.path]
    return max(having, key=lambda rank: (not offers[rank].is_torn, offers[rank].step), default=None)


def warn_of_better(offers: Mapping[int, Offer], source: int | None) -> None:
    """Warn if a node has a newer checkpoint than that of the rank ``source``, or an unused one if there is none."""
    stored = {rank: Stored(*offer.newest) for rank, offer in offers.items() if offer.newest}
    if source is None:
        _warn_of_unused(stored)
        return
    for rank in (source, *offers):  # the step of a remote file is unknown, but another rank may have a local copy
        offer = offers[rank]
        if offer.path and offer.step is not None:
            _warn_of_newer(rank, Stored(offer.step, offer.path), stored)
            return


def _warn_of_unused(stored: Mapping[int, Stored]) -> None:
    unused = [(*found, rank) for rank, found in stored.items() if is_emergency(found.path)]
    if unused:
        step, path, rank = max(unused)
        log.warning(
            "No checkpoint is loaded, but the node of rank %d has an emergency checkpoint: %s at step %d. To resume"
            " from it, pass its path on all nodes.",
            rank,
            path,
            step,
        )


def _warn_of_newer(source: int, loaded: Stored, stored: Mapping[int, Stored]) -> None:
    if not stored:
        return
    rank = max(stored, key=lambda rank: (stored[rank].step, rank == source))
    # whoever picks an earlier one among the regular checkpoints of one disk knows of the later ones
    is_deliberate = rank == source and not is_emergency(stored[rank].path) and not is_emergency(loaded.path)
    if stored[rank].step > loaded.step and not is_deliberate:
        log.warning(
            "Resuming from %s at step %d, but the node of rank %d has a newer checkpoint: %s at step %d. To resume from"
            " that one, pass its path on all nodes.",
            loaded.path,
            loaded.step,
            rank,
            stored[rank].path,
            stored[rank].step,
        )
