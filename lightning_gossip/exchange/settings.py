"""Checks that all ranks have the same strategy arguments and model, at the start and when one rejoins."""

import logging
import re
from collections.abc import Mapping, Sequence
from typing import Any

from lightning_gossip.coordination.faults import Disagreement
from lightning_gossip.replica.comparison import differences

log = logging.getLogger(__name__)

Identity = dict[str, str]
"""Settings and tensors in words, by name."""

NOTE = "note"
"""The name of a remark that is not compared, but may explain why other settings differ."""

_OF_A_PROCESS = {
    "timeout",
    "lost_after",
    "progress_timeout",
    "restarts",
    "start_method",
    "min_replicas",
    "shard_addresses",
    "max_gpu_state_mb",
}
"""Arguments that are not compared."""

_OF_A_RANK = {"alpha", "nonfinite", "shared_memory", "n_push", "n_pull", "max_staleness"}
_OF_AN_ASYNCHRONOUS_RANK = {"period", "probability", "peers", "seed"}
"""Arguments in which ranks can differ and still train together; they get a warning."""


def in_words(settings: Mapping[str, Any]) -> Identity:
    """Return the settings that are compared, without the addresses in the names of functions and objects."""
    compared = {name: value for name, value in settings.items() if name not in _OF_A_PROCESS}
    return {f"`{name}`": re.sub(r" at 0x[0-9a-fA-F]+", "", repr(value)) for name, value in compared.items()}


def check_settings(everybody: Sequence[Identity], ranks: Sequence[int], warns: bool = True) -> None:
    """Compare the settings of ``ranks`` with those of the first one.

    Raises:
        Disagreement: if they cannot train together, with the differences of the first rank that has some.
    """
    for rank, other in zip(ranks, everybody, strict=True):
        if why := _compare(everybody[0], other, f"on rank {ranks[0]}", f"on rank {rank}", warns):
            raise Disagreement(f"The ranks have different settings: {why}. Start all ranks with the same ones.")


def why_not_join(rank: int, own: Identity, theirs: Identity) -> str:
    """Return why a process cannot join the ranks that train; empty if it can."""
    why = _compare(own, theirs, "here", "there", warns=True)
    return why and f"rank {rank} cannot join: it differs from those that train. {why}"


def _compare(one: Identity, other: Identity, here: str, there: str, warns: bool) -> str:
    """Return the differences that prevent a run, in words."""
    kind = "`strategy`"
    if one.get(kind) != other.get(kind):  # then most arguments are missing on one side
        return differences({kind: one.get(kind)}, {kind: other.get(kind)}, here, there)
    free = _OF_A_RANK | (_OF_AN_ASYNCHRONOUS_RANK if one.get("`asynchronous`") == "True" else set())

    def among(tolerated: bool) -> str:
        parts = [{name: v for name, v in of.items() if (name.strip("`") in free) == tolerated} for of in (one, other)]
        notes = [part.pop(f"`{NOTE}`", None) for part in parts]
        causes = "".join(f" ({where}: {note})" for where, note in zip((here, there), notes, strict=True) if note)
        found = differences(parts[0], parts[1], here, there)
        return found and found + causes

    why = among(tolerated=False)
    if not why and warns:
        found = among(tolerated=True)
        if found:
            log.warning("The ranks train with different settings: %s.", found)
    return why
