"""Tensors that lie in the same memory, such as weights tied by ``head.weight.data = embedding.weight.data``.

Places in memory are read at each call, because ``.data = …`` and cuDNN's ``flatten_parameters`` may change them.
"""

import math
from collections.abc import Collection, Iterator, Mapping
from functools import lru_cache
from operator import add, attrgetter, le
from typing import NamedTuple

import torch
from torch import Tensor, nn

from lightning_gossip.replica.tensors import is_plain


class _Place(NamedTuple):
    """Place of a tensor in memory: its first address, its shape, and its strides and element size in bytes."""

    start: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    itemsize: int

    @property
    def end(self) -> int:
        """Address behind the last element."""
        last = sum((size - 1) * stride for size, stride in zip(self.shape, self.strides, strict=True))
        return self.start + last + self.itemsize

    @property
    def has_gaps(self) -> bool:
        """Whether there is memory between the elements that belongs to none of them."""
        return self.end - self.start > math.prod(self.shape) * self.itemsize


def distinct[T: Tensor](tensors: Mapping[str, T]) -> dict[str, T]:
    """Return ``tensors`` without those that lie within another one.

    Of tensors in the same memory, the first one stays. A tensor that requires a gradient does not give way to one that
    does not.

    Raises:
        ValueError: if two tensors that require a gradient have only a part of their memory in common.
    """
    if _lie_apart(tensors.values()):
        return dict(tensors)
    left_out = set()
    for group in _neighbours(tensors):
        kept: dict[str, _Place] = {}
        for name in sorted(group, key=lambda name: (tensors[name].requires_grad, tensors[name].nbytes), reverse=True):
            common = {other: _common(place, group[name]) for other, place in kept.items()}
            if "all" in common.values():
                left_out.add(name)
                continue
            kept[name] = group[name]
            if tensors[name].requires_grad and "some" in common.values():
                other = next(other for other, part in common.items() if part == "some")
                raise ValueError(
                    f"parameters {other!r} and {name!r} have a part of their memory in common, but neither contains the"
                    " other. Give each its own memory."
                )
    return {name: tensor for name, tensor in tensors.items() if name not in left_out}


def outside[T: Tensor](tensors: Mapping[str, T], others: Mapping[str, Tensor]) -> dict[str, T]:
    """Return the ``tensors`` that have no memory in common with ``others``; the names of both differ."""
    both: dict[str, Tensor] = {**tensors, **others}
    left_out = {
        name
        for group in _neighbours(both)
        for name in group.keys() & tensors.keys()
        if any(_common(group[other], group[name]) != "none" for other in group.keys() & others.keys())
    }
    return {name: tensor for name, tensor in tensors.items() if name not in left_out}


def _lie_apart(tensors: Collection[Tensor]) -> bool:
    """Whether ordinary, contiguous tensors have no memory in common: the usual case, which is checked in every step."""
    kinds = set(map(attrgetter("__class__", "layout", "is_nested"), tensors))
    if kinds != {(nn.Parameter, torch.strided, False)} or not all(map(Tensor.is_contiguous, tensors)):
        return False
    spans = zip(map(Tensor.data_ptr, tensors), map(attrgetter("nbytes"), tensors), strict=True)
    starts, sizes = zip(*sorted(spans), strict=True)
    return all(map(le, map(add, starts, sizes, strict=True), starts[1:], strict=False))


def _place(tensor: Tensor) -> _Place | None:
    """Return the place of a tensor; None if it has no elements in ordinary memory."""
    if not is_plain(tensor) or not tensor.numel():
        return None
    size = tensor.element_size()
    # an expanded dimension has one element in memory
    shape = tuple(n if stride else 1 for n, stride in zip(tensor.shape, tensor.stride(), strict=True))
    return _Place(tensor.data_ptr(), shape, tuple(stride * size for stride in tensor.stride()), size)


def _neighbours(tensors: Mapping[str, Tensor]) -> Iterator[dict[str, _Place]]:
    """Yield the groups of the tensors' places that begin before another one ends."""
    names = list(tensors)
    places = tuple(map(_place, tensors.values()))
    for group in _groups(places):
        of_group = {names[index]: places[index] for index in group}
        yield {name: place for name, place in of_group.items() if place is not None}


@lru_cache(maxsize=64)
def _groups(places: tuple[_Place | None, ...]) -> list[list[int]]:
    """Return the indices of the places in each group of :func:`_neighbours`, ascending."""
    groups: list[list[int]] = []
    end = 0
    for place, index in sorted((place, index) for index, place in enumerate(places) if place is not None):
        if place.start >= end:
            groups.append([])
        groups[-1].append(index)
        end = max(end, place.end)
    return [sorted(group) for group in groups if len(group) > 1]


@lru_cache(maxsize=1024)
def _common(one: _Place, other: _Place) -> str:
    """Return which elements of ``other`` lie in ``one``: "all", "some" or "none"."""
    if other.start >= one.end or one.start >= other.end:
        return "none"
    if not one.has_gaps and one.start <= other.start and other.end <= one.end:
        return "all"
    begin = min(one.start, other.start)
    end = max(one.end, other.end)
    unit = math.gcd(one.itemsize, other.itemsize, one.start - other.start)
    memory = torch.zeros((end - begin) // unit, dtype=torch.bool, device="cpu")

    def elements(place: _Place) -> Tensor:
        strides = *(stride // unit for stride in place.strides), 1
        return memory.as_strided((*place.shape, place.itemsize // unit), strides, (place.start - begin) // unit)

    elements(one).fill_(True)
    found = elements(other)
    return "all" if found.all() else "some" if found.any() else "none"
