"""Split of a checkpoint that Lightning and its hooks created into this replica's and the consensus model's."""

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

STATE = "state_dict"

CURRENT_STATE = "current_model_state"
"""Key under which Lightning's ``WeightAveraging`` saves the model's state if ``state_dict`` contains its average."""


def shapes_of(module: nn.Module) -> dict[str, list[int] | None]:
    """Return the parameters' shapes, or None for frozen ones. A checkpoint records them, as hooks may drop tensors."""
    return {name: list(p.shape) if p.requires_grad else None for name, p in module.named_parameters() if not is_lazy(p)}


def other_model(entry: Mapping[str, Any], module: Any) -> str:
    """Return why the exchange's state in a checkpoint does not fit a module that loads it anyway; else nothing."""
    if not module.strict_loading and (saved := entry.get("shapes")):
        present = {name: saved.get(name) if is_lazy(p) else list(p.shape) for name, p in module.named_parameters()}
        changed = [name for name, shape in saved.items() if shape not in (None, present.get(name))]
        added = [name for name, shape in shapes_of(module).items() if shape is not None and name not in saved]
        for name in changed + added:
            return f"the model's `{name}` was added, removed or resized since"
    return ""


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

    def foreign(self) -> dict[str, Tensor]:
        """Return the entries that hooks have replaced or added, by "key of the checkpoint/name"."""
        return {
            f"{key}/{name}": value
            for key in (STATE, CURRENT_STATE)
            for name, value in _mapping(self._checkpoint.get(key)).items()
            if isinstance(value, Tensor) and id(value) not in self._names
        }

    def of_consensus(self, consensus: Mapping[str, Any], alike: Mapping[str, Tensor]) -> dict[str, Any]:
        """Return the checkpoint with the consensus model's state in place of the original state.

        Args:
            consensus: state of the consensus model.
            alike: the values that the ranks have agreed on for entries of :meth:`foreign`.
        """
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


def _mapping(value: Any) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else {}
