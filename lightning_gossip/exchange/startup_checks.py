"""Facts that ranks compare at start-up: their training scripts, optimizers and datasets.

Unlike :mod:`.settings`, these may differ on purpose, so a difference is only a warning. Facts travel with values that
the ranks gather anyway. They contain numbers and hashes, and no text of the user, which could hold a token. No sample
is loaded, and no sampler is iterated.
"""

import hashlib
import logging
import os
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.data import ConcatDataset, DataLoader, DistributedSampler, IterableDataset, Subset, SubsetRandomSampler

from lightning_gossip.membership.fixed import GATHER, Membership

log = logging.getLogger(__name__)


Facts = dict[str, str]
"""Values as text, by a description such as "the length of the training dataset"."""

_NOT_HYPERPARAMETERS = {"params", "param_names", "initial_lr", "foreach", "fused", "capturable", "differentiable"}

_LONGEST = 48  # characters of a value that is shown
_SAMPLED = 4096  # indices of a split that are hashed


class Comparison:
    """Compares the facts of one rank with those of the others, and warns once of each difference.

    Attributes:
        facts: the facts of this rank. Front ends add theirs as they become known.
    """

    def __init__(self, membership: Membership) -> None:
        self._membership = membership
        self.facts = of_source("the training script", "__main__")
        self._reported: set[str] = set()

    def gather[T](self, value: T, reason: str = GATHER) -> list[T]:
        """Return the value of every member, as ``Membership.gather`` does, and compare facts in the same round trip."""
        rank = self._membership.place.rank
        gathered = self._membership.gather((value, rank, self.facts), reason)
        self.compare({rank: facts for _, rank, facts in gathered})
        return [value for value, _, _ in gathered]

    def compare(self, others: Mapping[int, Facts]) -> None:
        """Warn of differences from the first of ``others``: on that rank, and on each node that differs."""
        own_rank = self._membership.place.rank
        first, expected = next(iter(others.items()))
        if own_rank == first:
            compared = {**others, own_rank: self.facts}  # a rank that joins finds the facts of its predecessor
        elif self._membership.joining or os.environ.get("LOCAL_RANK", "0") == "0":
            compared = {own_rank: self.facts}
        else:
            return
        found = []
        for rank, facts in compared.items():
            for name, value in facts.items():
                if expected.get(name, value) != value and name not in self._reported:
                    self._reported.add(name)
                    found.append(f"{name} is {expected[name]} on rank {first} but {value} on rank {rank}")
        if found:
            log.warning(
                "The ranks are set up differently: %s. Unless this is intended, run the same script with the same"
                " arguments and data on all nodes, and set a seed before you split or shuffle the data.",
                "; ".join(found),
            )


def of_source(name: str, module: str) -> Facts:
    """Return the hash of an imported module's source file; nothing if it has none, as in a notebook."""
    try:
        source = Path(getattr(sys.modules.get(module), "__file__", None) or "").read_bytes()
    except OSError:
        return {}
    # the first line of a console script names the local interpreter, and git may convert line endings
    return {f"the hash of {name}": _hashed(re.sub(rb"\A#!.*|\r", b"", source))}


def of_optimizers(optimizers: Sequence[Optimizer]) -> Facts:
    """Return the classes and numeric hyperparameters of ``optimizers``."""
    facts = {}
    for index, optimizer in enumerate(optimizers):
        name = "the optimizer" if len(optimizers) == 1 else f"optimizer {index}"
        facts[name] = type(optimizer).__name__
        # a warm-up may have set all learning rates to 0
        groups = [{**group, "lr": group.get("initial_lr", group.get("lr"))} for group in optimizer.param_groups]
        for key in sorted({str(key) for group in groups for key in group} - _NOT_HYPERPARAMETERS):
            facts[f"`{key}` of {name}"] = in_numbers(group.get(key) for group in groups)
    return facts


def in_numbers(values: Iterable[Any]) -> str:
    """Return the distinct ``values`` as short text, in which anything but numbers is hashed or reduced to its type."""
    text = ", ".join(dict.fromkeys(map(_as_text, values)))
    return text if len(text) <= _LONGEST else f"hash {_hashed(text.encode())}"


def _as_text(value: Any) -> str:
    if value is None or isinstance(value, bool | int):
        return str(value)
    if isinstance(value, Real) or (isinstance(value, Tensor) and value.numel() == 1):
        return f"{float(value):.10g}"
    if isinstance(value, list | tuple):
        return f"({', '.join(map(_as_text, value))})"
    return f"hash {_hashed(value.encode())}" if isinstance(value, str) else type(value).__name__


def of_loader(name: str, loader: DataLoader[Any], sampler: Any) -> Facts:
    """Return the facts of a loader's dataset, and what identifies the split and the order of its ``sampler``."""
    facts = of_dataset(name, loader.dataset)
    if isinstance(sampler, SubsetRandomSampler):
        with suppress(TypeError, ValueError):  # keys that are no integers
            facts[f"the hash of the sampler's indices into {name}"] = _of_indices(sampler.indices)
    if isinstance(sampler, DistributedSampler):
        shuffles = getattr(sampler, "shuffle", False)  # a subclass may not call the constructor
        facts[f"the shuffle seed of {name}"] = in_numbers([getattr(sampler, "seed", None) if shuffles else None])
    return facts


def of_dataset(name: str, dataset: Any) -> Facts:
    """Return the length of a map-style dataset, and a hash of the indices if it is a split of another one."""
    facts: Facts = {}
    if not isinstance(dataset, IterableDataset):
        with suppress(Exception):  # a dataset without a length, or with keys of its own kind, still trains
            facts[f"the length of {name}"] = str(len(dataset))
            if splits := _splits(dataset):
                facts[f"the hash of the split indices of {name}"] = _hashed(" ".join(splits).encode())
    return facts


def _splits(dataset: Any, wrappers: int = 4) -> list[str]:
    if isinstance(dataset, Subset):
        return [_of_indices(dataset.indices), *_splits(dataset.dataset, wrappers)]
    if isinstance(dataset, ConcatDataset):
        return [split for part in dataset.datasets for split in _splits(part, wrappers)]
    attributes = getattr(dataset, "__dict__", {})
    # Hugging Face's `datasets`. Their fingerprints also depend on paths and on the version of Python.
    table: Any = attributes.get("_indices")
    if hasattr(table, "column"):
        return [_of_indices(table.column(0).to_numpy())]
    # a class of the user that wraps a split, typically to add transforms
    wrapped = [each for each in attributes.values() if isinstance(each, Subset | ConcatDataset)] if wrappers else []
    return [split for each in wrapped for split in _splits(each, wrappers - 1)]


def _of_indices(indices: Any) -> str:
    some = indices[:: len(indices) // _SAMPLED + 1]
    return _hashed(np.asarray(some.cpu() if isinstance(some, Tensor) else some, dtype="<i8").tobytes())


def _hashed(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:8]
