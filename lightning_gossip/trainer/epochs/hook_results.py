"""Records the numbers that ``on_train_epoch_start`` sets, and lends them to the rest of a resumed epoch.

A number that training has changed since is state, which the script saves itself, as under DDP. The next hook finds the
script's own values again, so that a restored flag cannot hide a change that was not restored.

A number may belong to a tensor or an object that the hook has set too, as a sum belongs to its weights. A part would
then be worse than none, so such a record lends nothing. Strings do not count, and neither does a reset to empty.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, TypedDict

import numpy as np
import torch
from torch import Tensor

from lightning_gossip.formats.checkpoints import stored_number
from lightning_gossip.trainer.epochs.script_attributes import ABSENT, DATA, assign, namespaces, read
from lightning_gossip.trainer.internals import epoch_hooks
from lightning_gossip.trainer.internals.names import pl

_NUMBERS = {bool, int, float, type(None), *(np.dtype(code).type for code in "?bhilqBHILQefd")}

_Name = tuple[str, str | int]
"""The path of a namespace, and a key in it."""


class SavedResults(TypedDict):
    """The path, key, value and NumPy dtype (or "") of each number, and the other attributes that the hook has set.

    Attributes:
        is_partial: whether the numbers may depend on one of those others.
    """

    numbers: list[tuple[str, str | int, Any, str]]
    lacking: list[_Name]
    is_partial: bool


class HookResults:
    """The record of one rank's ``fit``. It covers all epochs so far, because a hook may set the same value again."""

    def __init__(self, trainer: pl.Trainer) -> None:
        self._trainer = trainer
        self._as_left: dict[_Name, Any] = {}  # ABSENT for what is no number
        self._is_partial = False
        self._loans: dict[tuple[int, str | int], tuple[Any, Any, Any]] = {}  # the owner, its own and the lent value

    def concern_data(self) -> bool:
        """Whether an attribute of the training data was set."""
        return any(path.startswith(DATA) for path, _ in self._as_left)

    @contextmanager
    def recording(self) -> Iterator[None]:
        """Return the context in which Lightning calls the hook."""
        self.take_back()
        self._loans = {}
        before: dict[tuple[str, int], dict[Any, Any]] = {}
        with ExitStack() as patches:
            if epoch_hooks.has_hook(self._trainer):  # the learning-rate finder calls the hook within the hook
                epoch_hooks.before_hooks(self._trainer, patches, lambda: before or before.update(_marks(self._trainer)))
            yield
            found = namespaces(self._trainer) if before else {}  # with the patch, which is an attribute too
        for path, (owner, values) in found.items():
            if (marks := before.get((path, id(owner)))) is None:  # the owner itself was set
                continue
            for key, value in values.items():
                if not _is(marks.get(key, ABSENT), _mark(value)):
                    self._as_left[path, key] = value if type(value) in _NUMBERS else ABSENT
                    self._is_partial |= _has_content(value, marks.get(key, ABSENT))

    def state_dict(self) -> SavedResults:
        """Return the record for a checkpoint."""
        found = namespaces(self._trainer) if self._as_left else {}
        modes = epoch_hooks.modes_for_training(self._trainer).items()
        in_training = {(f"module.{name}".rstrip("."), "training"): mode for name, mode in modes}
        saved = SavedResults(numbers=[], lacking=[], is_partial=self._is_partial)
        for (path, key), value in self._as_left.items():
            now = read(found[path].owner, key) if path in found else ABSENT
            if value is ABSENT or not _is(in_training.get((path, str(key)), now), value):
                saved["lacking"].append((path, key))
            else:
                saved["numbers"].append((path, key, *stored_number(value)))
        return saved

    def _continue(self, saved: SavedResults, prefixes: tuple[str, ...] = ("",)) -> list[tuple[Any, Any, Any]]:
        """Take over the record ``saved``; return the owner, key and value of its numbers under these paths."""
        self._as_left = dict.fromkeys([*saved["lacking"], *(number[:2] for number in saved["numbers"])], ABSENT)
        found = namespaces(self._trainer) if saved["numbers"] else {}
        for path, key, value, dtype in saved["numbers"]:
            if path in found and path.startswith(prefixes):
                self._as_left[path, key] = np.dtype(dtype).type(value) if dtype else value
        return [(found[path].owner, key, value) for (path, key), value in self._as_left.items() if value is not ABSENT]

    def lend(self, saved: SavedResults, prefixes: tuple[str, ...] = ("",)) -> None:
        """Assign the numbers under these paths, except for those that an iterator has advanced since they were lent."""
        for owner, key, value in self._continue(saved, prefixes):
            if (id(owner), key) not in self._loans:
                self._loans[id(owner), key] = owner, read(owner, key), value
                assign(owner, key, value)

    def take_back(self) -> None:
        """Give the script its own values again, wherever it has not replaced the lent one."""
        for (place, key), (owner, own, lent) in list(self._loans.items()):
            if _is(read(owner, key), lent):
                assign(owner, key, own)
                del self._loans[place, key]

    def names(self, of_numbers: bool) -> list[str]:
        """Return the names of the numbers, or of the other attributes that the hook has set."""
        return sorted(f"{path}.{key}" for (path, key), each in self._as_left.items() if (each is ABSENT) != of_numbers)

    @contextmanager
    def keeping_restored(self, saved: SavedResults) -> Iterator[None]:
        """Keep the numbers that a joining rank's script has restored from its donor; its hook would advance them."""
        restored = [(owner, key, value) for owner, key, value in self._continue(saved) if _is(read(owner, key), value)]
        yield
        for owner, key, value in restored:
            assign(owner, key, value)


def without_numbers(saved: SavedResults) -> SavedResults:
    """Return a record that lends nothing, and counts the numbers among what is lacking."""
    names = [number[:2] for number in saved["numbers"]]
    return SavedResults(numbers=[], lacking=[*saved["lacking"], *names], is_partial=True)


def _marks(trainer: pl.Trainer) -> dict[tuple[str, int], dict[Any, Any]]:
    """Return what recognizes each value. It keeps no object alive, which the hook may replace by a large one."""
    found = namespaces(trainer).items()
    return {(path, id(owner)): {key: _mark(value) for key, value in own.items()} for path, (owner, own) in found}


def _mark(value: Any) -> Any:
    return value if type(value) in _NUMBERS else (id(value), type(value), _size(value))


def _size(value: Any) -> int:
    """Return the size, which shows a change in place, or a new value at the address of the one that it has replaced."""
    if type(value) in (list, tuple, set, deque):
        return len(value)
    if type(value) is np.ndarray:
        return value.size
    return value.numel() if type(value) is Tensor else 0


def _has_content(value: Any, earlier: Any) -> bool:
    """Whether a number may depend on a ``value`` of the hook, which has replaced one with the mark ``earlier``."""
    if type(value) in _NUMBERS or isinstance(value, str):
        return False
    if earlier is not ABSENT and not (isinstance(earlier, tuple) and earlier[1] is type(value)):
        return True
    if type(value) is Tensor and value.layout == torch.strided and not value.is_meta:
        return bool(value.any())
    if type(value) is np.ndarray and value.dtype.kind in "biuf":
        return bool(value.any())
    return not isinstance(value, list | dict | set | deque) or len(value) > 0


def _is(value: Any, number: Any) -> bool:
    return value is number or (type(value) is type(number) and bool(value == number))
