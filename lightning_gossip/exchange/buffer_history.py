"""Tells which changing buffers a rank computes as rank 0 does, so that a copy from another step would only shift them.

Such a buffer equals rank 0's after equally many steps, or it is a single number that grows as fast as rank 0's. In a
layer with buffers that follow the data, only step counters are left out. The others may belong to those buffers, as
labels and a position do to a memory's samples, and the number of samples to a sum.
"""

import zlib
from collections.abc import Mapping
from typing import NamedTuple

from torch import Tensor

from lightning_gossip.replica.tensors import digests


class Summary(NamedTuple):
    """A rank's history, as plain data.

    Attributes:
        steps: the noted steps, in their order.
        digests: for each buffer, its digest at each of those; None if it was not in the set.
        growth: for each single number, its change per step until the last of them.
    """

    steps: list[int]
    digests: dict[str, list[int | None]]
    growth: dict[str, float]


class BufferHistory:
    """The digests of one rank's changing buffers at the last ``length`` noted steps."""

    def __init__(self, length: int) -> None:
        self._length = length
        self._digests: dict[int, dict[str, bytes]] = {}
        self._numbers: dict[str, float] = {}  # at the last step
        self._growth: dict[str, float] = {}

    def note(self, step: int, buffers: Mapping[str, Tensor]) -> None:
        """Note the set at this step, unless that is done."""
        if step in self._digests:
            return
        before, steps = self._numbers, step - max(self._digests, default=0)
        self._digests = dict([*self._digests.items(), (step, digests(buffers))][-self._length :])
        self._numbers = _numbers_among(buffers) if self._length > 1 else {}
        self._growth = {name: (now - before[name]) / steps for name, now in self._numbers.items() if name in before}

    def note_copied(self, buffers: Mapping[str, Tensor]) -> None:
        """Measure the growth of these buffers from their new values."""
        if self._numbers:
            self._numbers |= _numbers_among(buffers)

    def contents(self) -> bytes:
        """Return what identifies the set at the last noted step."""
        return repr(self._digests[max(self._digests)]).encode()

    def summary(self) -> Summary:
        """Return the history of the buffers in the set at the last noted step."""
        noted = list(self._digests.values())
        short = {name: [zlib.crc32(each[name]) if name in each else None for each in noted] for name in noted[-1]}
        return Summary(list(self._digests), short, self._growth)

    def to_copy(self, theirs: Summary, buffers: Mapping[str, Tensor]) -> set[str]:
        """Return the names of the buffers to take from rank 0, whose history is ``theirs``; ``buffers`` is the set."""
        own = self.summary()
        differing = theirs.digests.keys() - _alike(own, theirs)
        layers = set(map(layer_of, differing))
        beside = {name for name in theirs.digests if layer_of(name) in layers}
        numbers = {name for name in beside - differing if name in buffers and buffers[name].numel() == 1}
        counters = {name for name in numbers if own.growth.get(name) == 1}
        # the next copy will tell whether these count steps
        undecided = {layer_of(name) for name in numbers - counters if name in self._numbers.keys() - own.growth.keys()}
        return {name for name in beside - counters if layer_of(name) not in undecided}


def layer_of(name: str) -> str:
    """Return the name of a buffer's layer, which is empty for the module itself."""
    return name.rpartition(".")[0]


def _alike(own: Summary, theirs: Summary) -> set[str]:
    """Return the buffers that are equal now, or were at the last common step, or that grow equally fast."""
    places = [(-1, -1)]
    if (common := max(set(own.steps) & set(theirs.steps), default=None)) is not None:
        places.append((own.steps.index(common), theirs.steps.index(common)))
    alike = set()
    for name in own.digests.keys() & theirs.digests.keys():
        ours, others = own.digests[name], theirs.digests[name]
        if any(ours[here] is not None and ours[here] == others[there] for here, there in places):
            alike.add(name)
    if own.steps[-1] != theirs.steps[-1]:  # else the values tell
        alike |= {name for name, growth in own.growth.items() if growth and growth == theirs.growth.get(name)}
    return alike


def _numbers_among(buffers: Mapping[str, Tensor]) -> dict[str, float]:
    return {name: float(buffer) for name, buffer in buffers.items() if buffer.numel() == 1 and not buffer.is_complex()}
