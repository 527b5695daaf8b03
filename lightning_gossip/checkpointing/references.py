"""References from a replica file to equal tensors in the files of its checkpoint, so that each is stored once.

Tensors are first compared by a sample of their values. Only those whose samples are equal are read whole.
"""

import hashlib
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_gossip.checkpointing.trees import Keys, arrays, place
from lightning_gossip.coordination.collectives import gathered_bytes
from lightning_gossip.replica.consensus.mean import same
from lightning_gossip.replica.tensors import digest, flat_view, sample

CHECKPOINT = -1
"""Stands for the checkpoint where a rank stands for its replica file."""

SMALLEST = 1024
"""Bytes below which a tensor is stored again: a reference would save next to nothing."""

_HASH = 8  # bytes


class Reference(NamedTuple):
    """The place of a value in a checkpoint. Files contain it as a plain tuple.

    Attributes:
        file: a rank, or :data:`CHECKPOINT`.
        keys: lead to the value in that file.
        part: the arguments of ``Tensor.narrow``; None for the whole value.
    """

    file: int
    keys: Keys
    part: tuple[int, int, int] | None = None


class Duplicates:
    """Finds the tensors of a rank's replica file that it need not store.

    Args:
        replica: the contents of its file.
        checkpoint: the contents of the checkpoint on the rank that writes it; empty on the others.
        known: references that the caller has found, by keys in ``replica``.
    """

    def __init__(
        self, rank: int, replica: Mapping[str, Any], checkpoint: Mapping[str, Any], known: Mapping[Keys, Reference]
    ) -> None:
        self._tensors = _large(replica)
        self._samples = {keys: _sampled(tensor) for keys, tensor in self._tensors.items()}
        self._rank = rank
        stored: dict[bytes, list[tuple[Tensor, Reference]]] = {}
        for keys, tensor in _large(checkpoint).items():
            stored.setdefault(_sampled(tensor), []).append((tensor, Reference(CHECKPOINT, keys)))
        self._places: dict[Keys, Reference] = {}
        for keys, tensor in self._tensors.items():
            similar = stored.setdefault(self._samples[keys], [])
            found = known.get(keys) or next((where for other, where in similar if _equal(tensor, other)), None)
            self._places[keys] = found or Reference(rank, keys)
            if found is None:
                similar.append((tensor, self._places[keys]))
        self.marks = {_hashed(repr(k).encode() + self._samples[k]).hex(): at for k, at in self._places.items()}
        """The place of each tensor on this rank alone, by a hash of its keys and of a sample."""

    def references(self, marks: Sequence[Mapping[str, Any]]) -> dict[Keys, Reference]:
        """Return where the tensors are that this rank leaves out, by their keys; a collective.

        ``marks`` are those of all ranks, as JSON carries them. Across ranks, only tensors with equal keys are compared.
        """
        everybody = [{mark: _from_json(*where) for mark, where in theirs.items()} for theirs in marks]
        counts = Counter(mark for theirs in everybody for mark in theirs)
        moved: dict[Reference, Reference] = {}
        if similar := [mark for mark, count in counts.items() if count > 1]:
            tensors = {where: self._tensors[keys] for keys, where in self._places.items()}
            held = [self.marks.get(mark) for mark in similar]
            digests = {where: digest(tensors[where].cpu()) for where in set(held) if where is not None}
            rows = gathered_bytes(b"".join(bytes(_HASH) if where is None else digests[where] for where in held))
            firsts: dict[tuple[str, bytes], Reference] = {}
            for theirs, row in zip(everybody, rows, strict=True):
                for index, mark in enumerate(similar):
                    name = (mark, row[_HASH * index : _HASH * (index + 1)])
                    where = theirs.get(mark)
                    if where is not None and firsts.setdefault(name, where) != where and where.file != CHECKPOINT:
                        moved[where] = firsts[name]

        def stored(where: Reference) -> Reference:  # each step leads to an earlier rank, or to the checkpoint
            return stored(moved[where]) if where in moved else where

        places = {keys: stored(own) for keys, own in self._places.items()}
        return {keys: where for keys, where in places.items() if where != Reference(self._rank, keys)}


def references_in(entry: Mapping[str, Any]) -> dict[Keys, Reference]:
    """Return the references in this package's entry of a replica file."""
    return {keys: Reference(*where) for keys, where in entry["references"].items()}


def _large(tree: Mapping[str, Any]) -> dict[Keys, Tensor]:
    """Return the tensors that are worth a reference, unless another rank could not be told their keys."""
    large = {keys: tensor for keys, tensor in arrays(tree).items() if tensor.nbytes >= SMALLEST}
    return {keys: tensor for keys, tensor in large.items() if set(map(type, keys)) <= {str, int}}


def _from_json(file: int, keys: list[str | int], part: Any) -> Reference:
    return Reference(file, tuple(keys), part and tuple(part))


def _sampled(tensor: Tensor) -> bytes:
    values = sample(tensor if tensor.is_contiguous() else tensor.cpu()).cpu()  # else it is copied on its device
    return _hashed(f"{tensor.dtype}{tensor.shape}{tensor.stride()}".encode() + _bytes(values).numpy().tobytes())


def _hashed(data: bytes) -> bytes:
    return hashlib.blake2b(data, digest_size=_HASH).digest()


def _equal(one: Tensor, other: Tensor) -> bool:
    """Whether two tensors of one dtype and shape are equal bit for bit."""
    return place(one) == place(other) or same(one.cpu(), other.cpu())


def _bytes(tensor: Tensor) -> Tensor:
    return flat_view(tensor.contiguous()).view(torch.uint8)
