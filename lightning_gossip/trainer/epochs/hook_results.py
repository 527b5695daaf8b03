"""Records which attributes ``on_train_epoch_start`` sets. A checkpoint within the epoch has their current values.

Samplers and streams are saved as the hook has left them, because a resume iterates them from the epoch's start again.
That does not hold for those whose position the script restores.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, TypedDict

import torch
from torch import Tensor

from lightning_gossip.replica.tensors import is_plain
from lightning_gossip.trainer.epochs.marks import Mark, is_same, size_limit, write_into
from lightning_gossip.trainer.epochs.script_attributes import DATA, ITERATED, namespaces
from lightning_gossip.trainer.epochs.stored_values import copied, loaded, size_of, stored
from lightning_gossip.trainer.internals import epoch_hooks, loaders
from lightning_gossip.trainer.internals.names import pl

LARGEST = 256 * 2**20
"""Bytes that the values may add to a checkpoint. The smallest values come first."""

_Name = tuple[str, str | int]
"""The path of a namespace, and a key in it."""


class SavedResults(TypedDict):
    """The results in a checkpoint.

    Attributes:
        attributes: the path, the key, whether the hook changes the value in place, and its index in ``values``.
        values: see :mod:`.stored_values`. Attributes that refer to one object share an entry.
        lacking: the attributes whose values are no plain data, or too large.
    """

    attributes: list[tuple[str, str | int, bool, int]]
    values: list[Any]
    lacking: list[_Name]


class HookResults:
    """The record of one rank's ``fit``. It covers all epochs so far, because a hook may set a value only once."""

    def __init__(self, trainer: pl.Trainer) -> None:
        self._trainer = trainer
        self._is_in_place: dict[_Name, bool] = {}  # for each attribute that was set
        self._as_left: dict[_Name, Any] = {}  # copies of the values that iterating changes
        self._for_training: dict[_Name, Any] = {}  # the values that the current validation has replaced
        self._loaded: dict[int, Any] = {}  # by index, while a resume assigns them

    def names(self) -> list[str]:
        """Return the names of the attributes that were set."""
        return [f"{path}.{key}" for path, key in self._is_in_place]

    def concern_data(self) -> bool:
        """Whether an attribute of the training data was set."""
        return any(path.startswith(DATA) for path, _ in self._is_in_place)

    # -- recording and saving -----------------------------------------------------------------------------------------

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Return the context in which Lightning calls the hook."""
        before: dict[tuple[str, int], dict[Any, Mark]] = {}

        def begin() -> None:
            if before:  # the learning-rate finder calls the hook within the hook
                return
            found = namespaces(self._trainer)
            limit = size_limit(value for namespace in found.values() for value in namespace.values.values())
            for path, namespace in found.items():
                before[path, namespace.owner] = {key: Mark.of(value, limit) for key, value in namespace.values.items()}

        with ExitStack() as patches:
            if epoch_hooks.has_hook(self._trainer):
                epoch_hooks.before_hooks(self._trainer, patches, begin)
            yield
            after = namespaces(self._trainer) if before else {}  # with the patch, which is an attribute too
        for path, namespace in after.items():
            if (marks := before.get((path, namespace.owner))) is not None:  # else its owner was set
                self._compare(path, namespace.values, marks)
        self._copy_iterated()

    def _compare(self, path: str, values: Mapping[Any, Any], marks: Mapping[Any, Mark]) -> None:
        for key, value in values.items():
            if key not in marks or not marks[key].is_of(value):
                self._is_in_place[path, key] = False
            elif not marks[key].has_contents_of(value):
                self._is_in_place.setdefault((path, key), True)

    def _copy_iterated(self) -> None:
        self._as_left = {}
        names = [name for name in self._is_in_place if name[0].startswith(ITERATED)]
        if names and not any(map(loaders.leaves_position_to_script, loaders.training_loaders(self._trainer))):
            values = self._values_of(names)
            device = self._trainer.strategy.root_device
            sizes = self._sizes_of(values)
            self._as_left = {name: copied(value, device) for name, value in values.items() if sizes[name] <= LARGEST}

    @contextmanager
    def around_validation(self) -> Iterator[None]:
        """Return the context of a validation. Its checkpoints omit what its first hooks set for it, such as a mode."""
        before = self._values_of(list(self._is_in_place))

        def note() -> None:
            now = self._values_of(list(before))
            self._for_training = {name: before[name] for name in now if not is_same(before[name], now[name])}

        with ExitStack() as patches:
            if before:
                epoch_hooks.after_validation_start(self._trainer, patches, note)
            yield
        self._for_training = {}  # not after an error, which an emergency checkpoint follows

    def state_dict(self) -> SavedResults:
        """Return the values for a checkpoint."""
        return self._saved(self._values_of(list(self._is_in_place)) | self._for_training | self._as_left)

    def _values_of(self, names: list[_Name]) -> dict[_Name, Any]:
        found = namespaces(self._trainer) if names else {}
        present = [(path, key) for path, key in names if path in found and key in found[path].values]
        return {(path, key): found[path].values[key] for path, key in present}

    def _sizes_of(self, values: Mapping[_Name, Any]) -> dict[_Name, float]:
        parameters = filter(is_plain, self._trainer.lightning_module.parameters() if values else ())
        trained = {parameter.untyped_storage().data_ptr() for parameter in parameters} - {0}
        return {name: size_of(value, trained, LARGEST) for name, value in values.items()}

    def _saved(self, values: Mapping[_Name, Any]) -> SavedResults:
        sizes = self._sizes_of(values)
        saved = SavedResults(attributes=[], values=[], lacking=[])
        indices: dict[int, int] = {}
        room: float = LARGEST
        for name in sorted(values, key=sizes.__getitem__):
            value = values[name]
            if id(value) not in indices:
                entry = stored(value) if sizes[name] <= room else NotImplemented
                if entry is NotImplemented:
                    saved["lacking"].append(name)
                    continue
                indices[id(value)] = len(saved["values"])
                saved["values"].append(entry)
                room -= sizes[name]
            saved["attributes"].append((*name, self._is_in_place[name], indices[id(value)]))
        return saved

    # -- resuming -----------------------------------------------------------------------------------------------------

    def restore_data(self, saved: SavedResults) -> None:
        """Assign the values of the training data, before it is iterated."""
        self._assign(saved, {(path, key) for path, key, _, _ in saved["attributes"] if path.startswith(DATA)})
        self._copy_iterated()

    def restore(self, saved: SavedResults) -> list[str]:
        """Assign the values that no iterator has advanced; return the names of those that the checkpoint lacks."""
        names = {(path, key) for path, key, _, _ in saved["attributes"] if not path.startswith(ITERATED)}
        self._assign(saved, names)
        self._loaded = {}
        without_owner = names - self._is_in_place.keys()
        return sorted(f"{path}.{key}" for path, key in (*saved["lacking"], *without_owner))

    @contextmanager
    def keeping_restored(self, saved: SavedResults) -> Iterator[None]:
        """Return a context for a joining rank's hook, which keeps the values that equal its donor's already.

        The script has restored these, and the hook would advance them again.
        """
        self._is_in_place = {(path, key): is_in_place for path, key, is_in_place, _ in saved["attributes"]}
        theirs, own = map(_by_name, (saved, self.state_dict()))
        restored = {name for name, value in own.items() if _are_equal(value, theirs[name])}
        yield
        self._assign(saved, restored)
        self._loaded = {}

    def _assign(self, saved: SavedResults, names: set[_Name]) -> None:
        found = namespaces(self._trainer) if names else {}
        for path, key, is_in_place, index in saved["attributes"]:
            if (path, key) not in names or path not in found:
                continue
            self._is_in_place[path, key] = is_in_place
            if index not in self._loaded:
                self._loaded[index] = loaded(saved["values"][index], self._trainer.strategy.root_device)
            own, value = found[path].values.get(key), self._loaded[index]
            if not (is_in_place and (own is value or write_into(own, value))):
                found[path].assign(key, value)


def _by_name(saved: SavedResults) -> dict[_Name, Any]:
    return {(path, key): saved["values"][index] for path, key, _, index in saved["attributes"]}


def _are_equal(one: Any, other: Any) -> bool:
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        return torch.equal(one, other.cpu())
    return type(one) is type(other) and bool(one == other)
