"""Split of a checkpoint that Lightning and its hooks created into this replica's and the consensus model's."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping
from typing import Any

from torch import Tensor

from lightning_gossip.replica.consensus.model import average_state
from lightning_gossip.replica.sharding import local, with_shard
from lightning_gossip.replica.tensors import elements

STATE = "state_dict"

CURRENT_STATE = "current_model_state"
"""Key under which Lightning's ``WeightAveraging`` saves the model's state if ``state_dict`` contains its average."""


class Dumped:
    """A checkpoint after the hooks, which may have moved or replaced entries of the model's state.

    Replaced entries stay, such as a hook's own average or a copy in half precision.

    Args:
        checkpoint: the checkpoint.
        state: the model's state that the hooks received.
    """

    def __init__(self, checkpoint: dict[str, Any], state: Mapping[str, Any]) -> None:
        self._checkpoint = checkpoint
        self._names = {id(value): name for name, value in state.items() if isinstance(value, Tensor)}

    def of_replica(self, replica: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Tensor]]:
        """Return the checkpoint with the state of ``replica``, and the entries of ``replica`` that it lacks."""
        used: set[str] = set()
        checkpoint = self._with(replica, self._checkpoint, used)
        replaced = {
            name: replica[name]
            for name, value in _mapping(self._checkpoint.get(STATE)).items()
            if name in replica and name not in used and value is not replica[name] and isinstance(replica[name], Tensor)
        }
        return checkpoint, replaced

    def of_consensus(self, consensus: Mapping[str, Any], averaged: Callable[[str], bool]) -> dict[str, Any]:
        """Return the checkpoint with the consensus model's state in place of the original state.

        Entries that hooks replaced on all ranks in the same way are averaged over the ranks; for others, rank 0's
        are used. A collective.

        Args:
            consensus: state of the consensus model.
            averaged: returns whether to average the entry with the given name, instead of using rank 0's.
        """
        foreign = {
            f"{key}/{name}": value
            for key in (STATE, CURRENT_STATE)
            for name, value in _mapping(self._checkpoint.get(key)).items()
            if isinstance(value, Tensor) and id(value) not in self._names
        }
        alike = average_state(foreign, lambda entry: averaged(entry.partition("/")[2]))
        checkpoint = self._with(consensus, self._checkpoint, set())
        for entry, value in alike.items():
            key, _, name = entry.partition("/")
            if checkpoint[key] is self._checkpoint[key]:
                checkpoint[key] = dict(checkpoint[key])
            checkpoint[key][name] = value
        return checkpoint

    def _with(self, state: Mapping[str, Any], value: Any, used: set[str]) -> Any:
        if isinstance(value, Tensor):
            name = self._names.get(id(value))
            if name is None or name not in state:
                return value
            used.add(name)
            return state[name]
        if type(value) in (dict, OrderedDict):
            return type(value)((key, self._with(state, entry, used)) for key, entry in value.items())
        return value


def copied(state: Mapping[str, Any], changed_storages: Collection[int]) -> dict[str, Any]:
    """Return ``state`` with copies of the tensors in changed storages (:meth:`ConsensusContext.changed_storages`)."""
    copies: dict[tuple[Any, ...], Tensor] = {}

    def copy(value: Tensor) -> Tensor:
        if elements(value) is None:
            return value.clone()
        place = (value.data_ptr(), value.shape, value.dtype, value.stride())
        if place not in copies:  # tied weights stay tied, so that a file has them once
            copies[place] = value.clone()
        return copies[place].detach()

    return {
        name: with_shard(value, copy(local(value))) if _lies_in(local(value), changed_storages) else value
        for name, value in state.items()
    }


def _lies_in(value: Any, changed_storages: Collection[int]) -> bool:
    if not isinstance(value, Tensor):
        return False
    return elements(value) is None or value.untyped_storage().data_ptr() in changed_storages


def in_both(replica: Mapping[str, Any], consensus: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the entries, by ``key/name``, whose memory the replica's and the consensus model's checkpoint share."""
    return {
        f"{key}/{name}": local(value)
        for key in (STATE, CURRENT_STATE)
        for name, value in _mapping(replica.get(key)).items()
        if _is_same(local(value), local(_mapping(consensus.get(key)).get(name)))
    }


def _is_same(one: Any, other: Any) -> bool:
    if not isinstance(one, Tensor) or not isinstance(other, Tensor) or elements(one) is None:
        return False
    return (one.data_ptr(), one.shape, one.dtype, one.stride()) == (
        other.data_ptr(),
        other.shape,
        other.dtype,
        other.stride(),
    )


def without(checkpoint: dict[str, Any], shared: Collection[str]) -> dict[str, Any]:
    """Return ``checkpoint`` with None for entries (``key/name``) that another file contains."""
    return _replaced(checkpoint, dict.fromkeys(shared))


def completed(checkpoint: dict[str, Any], shared: Collection[str], other: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``checkpoint`` with the entries that :func:`without` left out, taken from ``other``.

    Raises:
        KeyError: if ``other`` lacks one of them.
    """
    return _replaced(checkpoint, {entry: other[key][name] for entry in shared for key, name in [_parted(entry)]})


def parameters_in(checkpoint: Mapping[str, Any], parameters: Collection[str]) -> list[str]:
    """Return the entries (``key/name``) of these parameters that ``checkpoint`` contains."""
    return [
        f"{key}/{name}"
        for key in (STATE, CURRENT_STATE)
        for name, value in _mapping(checkpoint.get(key)).items()
        if name in parameters and isinstance(value, Tensor)
    ]


def _replaced(checkpoint: dict[str, Any], values: Mapping[str, Any]) -> dict[str, Any]:
    made = dict(checkpoint)
    for key in {_parted(entry)[0] for entry in values}:
        made[key] = type(made[key])((name, values.get(f"{key}/{name}", value)) for name, value in made[key].items())
    return made


def _parted(entry: str) -> tuple[str, str]:
    key, _, name = entry.partition("/")
    return key, name


def _mapping(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}
