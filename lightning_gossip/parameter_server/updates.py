"""Arithmetic of a worker's updates. Changes since its last push are kept apart from the parameters that it pulled.

The *base parameters* R are the parameters from which the next update is measured: the update not yet sent is θ − R.

* A push copies θ to X and sends X − R. Then X is the new base.
* A pull that is requested while the base is Q returns the server's parameters θ̃. The replica and the base both change
  by M = θ̃ − Q. So θ becomes θ̃ + (θ − Q): the server's parameters plus all changes since the last push before the
  request, regardless of pushes in between.

The training thread copies parameters and applies M. The threads of the links compute the differences.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_gossip.exchange.flat import FlatBuffer, FlatLayout
from lightning_gossip.exchange.flat_mixing import is_finite
from lightning_gossip.parameter_server.optimizers import ServerOptimizer
from lightning_gossip.parameter_server.protocol import DTYPES, Setup

Base = tuple[Tensor, ...]
"""Flat storages whose sum is the base: a copy of the parameters, and possibly an M that is not added to it yet."""


class Partition:
    """Partition of the flat parameters: each shard gets an equal, contiguous part of each dtype's segment.

    Most models have one dtype, and then each shard has one contiguous part of all parameters. With several dtypes, each
    shard has an equal part of each, so shards have equal loads and all do the same arithmetic.

    Args:
        layout: layout of the parameters.
        shards: number of shards.
        workers: number of ranks.
        optimizer: optimizer that the shards run; None adds the updates.
        survives: whether the run continues without lost workers.
        averaged: names of the parameters whose changes are averaged; they come last in each segment.

    Attributes:
        setups: configuration of each shard.

    Raises:
        ValueError: if a server cannot hold the dtype of a parameter.
    """

    def __init__(
        self,
        layout: FlatLayout,
        shards: int,
        workers: int,
        optimizer: ServerOptimizer | None,
        survives: bool,
        averaged: Collection[str],
    ) -> None:
        self.layout = layout
        self.shards = shards
        self.optimizer = optimizer
        self.averaged = averaged
        names = [str(segment.dtype).removeprefix("torch.") for segment in layout.segments]
        for name, segment in zip(names, layout.segments, strict=True):
            if name not in DTYPES:
                allowed = ", ".join(DTYPES)
                raise ValueError(f"the server cannot hold '{segment.names[0]}' of dtype {name}. Use one of {allowed}.")
        summed = [sum(layout.shapes[name].numel() for name in s.names if name not in averaged) for s in layout.segments]
        self.setups: list[Setup] = []
        for shard in range(shards):
            bounds = [self.bounds(segment.numel, shard) for segment in layout.segments]
            numels = tuple(end - begin for begin, end in bounds)
            tails = tuple(max(0, end - max(begin, n)) for (begin, end), n in zip(bounds, summed, strict=True))
            pieces = tuple(names), numels, layout.fingerprint
            self.setups.append(Setup(workers, shard, shards, *pieces, optimizer, survives, tails if averaged else ()))

    def bounds(self, numel: int, shard: int) -> tuple[int, int]:
        """Return the first and the last element (exclusive) of ``shard``'s part of a segment."""
        return shard * numel // self.shards, (shard + 1) * numel // self.shards

    def parts(self, storage: Tensor, shard: int) -> list[Tensor]:
        """Return the views of ``storage`` (1-D, uint8) that belong to ``shard``, one per segment."""
        return [s.of(storage)[slice(*self.bounds(s.numel, shard))] for s in self.layout.segments]

    def whole(self, storage: Tensor) -> list[Tensor]:
        """Return the views of ``storage`` for all shards together, one per segment."""
        return [segment.of(storage) for segment in self.layout.segments]

    def subtract(self, shard: int, minuend: Tensor, since: Base, out: Tensor) -> list[Tensor]:
        """Set ``shard``'s part of ``out`` to ``minuend`` − Σ ``since``, and return its views."""
        parts = self.parts(out, shard)
        for difference, whole, first, *moves in zip(
            parts, self.parts(minuend, shard), *(self.parts(storage, shard) for storage in since), strict=True
        ):
            torch.sub(whole, first, out=difference)
            for move in moves:
                difference.sub_(move)
        return parts


class Copies:
    """Flat copies of the parameters in host memory. The memory is pinned if the parameters are on a GPU.

    Args:
        layout: layout of the parameters.
        device: device of the parameters.
    """

    def __init__(self, layout: FlatLayout, device: torch.device) -> None:
        self._layout = layout
        self._staging = None if device.type == "cpu" else FlatBuffer.empty(layout, device)
        self._storages: list[Tensor] = []
        self._views: dict[int, list[list[Tensor]]] = {}

    def take(self, in_use: Iterable[Tensor]) -> Tensor:
        """Return a storage (1-D, uint8) that is not in ``in_use``."""
        busy = {id(storage) for storage in in_use}
        for storage in self._storages:
            if id(storage) not in busy:
                return storage
        storage = torch.zeros(self._layout.nbytes, dtype=torch.uint8, pin_memory=self._staging is not None)
        self._storages.append(storage)
        return storage

    @torch.no_grad()
    def read(self, parameters: Mapping[str, Tensor], storage: Tensor) -> None:
        """Copy ``parameters`` to ``storage``."""
        if self._staging is not None:
            self._staging.pack(parameters)
            storage.copy_(self._staging.storage)
            return
        for segment, views in zip(self._layout.segments, self._shaped(storage), strict=True):
            torch._foreach_copy_(views, [parameters[name].detach() for name in segment.names])

    @torch.no_grad()
    def write(self, storage: Tensor, parameters: Mapping[str, Tensor], add: bool = False) -> None:
        """Copy ``storage`` to ``parameters``, or add it to them if ``add`` is set."""
        operation = torch._foreach_add_ if add else torch._foreach_copy_
        for segment, views in zip(self._layout.segments, self._shaped(storage), strict=True):
            operation([parameters[name] for name in segment.names], views)

    def _shaped(self, storage: Tensor) -> list[list[Tensor]]:
        if self._staging is not None:
            self._staging.storage.copy_(storage)
            return [
                self._layout.views(s, f) for s, f in zip(self._layout.segments, self._staging.segments, strict=True)
            ]
        if id(storage) not in self._views:
            self._views[id(storage)] = [self._layout.views(s, s.of(storage)) for s in self._layout.segments]
        return self._views[id(storage)]


@dataclass(frozen=True, eq=False)
class Push:
    """A pending push: ``delta`` = ``copy`` − ``since``."""

    copy: Tensor
    since: Base
    delta: Tensor


@dataclass(frozen=True, eq=False)
class Pull:
    """A pending pull: ``move`` = ``received`` − ``since``."""

    since: Base
    received: Tensor
    move: Tensor


class WorkerUpdate:
    """Base parameters of one worker, and the buffers of its pending push and pull (at most one each).

    Args:
        partition: partition of the parameters.
        device: device of the parameters.
    """

    def __init__(self, partition: Partition, device: torch.device) -> None:
        self.partition = partition
        self.copies = Copies(partition.layout, device)
        self.push: Push | None = None
        self.pull: Pull | None = None
        self._base: Base = ()
        self._pulled = False  # whether a pull has changed the base since the last push

    def begin(self, parameters: Mapping[str, Tensor]) -> Tensor:
        """Make ``parameters`` the base, so that the update is zero. Return the copy of them."""
        self.push = self.pull = None
        copy = self.copies.take(())
        self.copies.read(parameters, copy)
        self._base = (copy,)
        self._pulled = False
        return copy

    def begin_from(self, base: Sequence[Tensor]) -> None:
        """Make ``base`` (a 1-D tensor per segment) the base; the update is the difference of the parameters."""
        self.push = self.pull = None
        copy = self.copies.take(())
        for part, saved in zip(self.partition.whole(copy), base, strict=True):
            part.copy_(saved)
        self._base = (copy,)
        self._pulled = True  # unknown after loading, and True is the safe value

    def start_push(self, parameters: Mapping[str, Tensor]) -> Push | None:
        """Copy ``parameters`` and make the copy the base. If it is not finite, return None and change nothing."""
        copy = self.free()
        self.copies.read(parameters, copy)
        if not is_finite(copy, self.partition.layout):
            return None
        since = self._base
        # ``delta`` overwrites ``since``. A pending pull may need it too, but each link finishes the pull first
        self.push = Push(copy, since, delta=since[0])
        self._base = (copy,)
        self._pulled = False
        return self.push

    def start_pull(self, after: Push | None = None) -> Pull:
        """Prepare a pull. ``after`` is a push in the same round trip, whose buffer is free when the answer arrives."""
        received = self.free() if after is None else after.delta
        self.pull = Pull(self._base, received, self.free(received))
        return self.pull

    def end_push(self) -> None:
        """Release the buffers of an acknowledged push."""
        self.push = None

    def end_pull(self, parameters: Mapping[str, Tensor]) -> None:
        """Apply an answered pull: change ``parameters`` and the base by M."""
        if self.pull is None:
            raise RuntimeError("no pull is pending")
        pull, self.pull = self.pull, None
        self.copies.write(pull.move, parameters, add=True)
        # without a push since the request, the base is exactly θ̃; using it avoids accumulated rounding errors
        nothing_pushed = self._base is pull.since
        self._base = (pull.received,) if nothing_pushed else (*self._base, pull.move)
        self._pulled = True

    def changed(self, parameters: Mapping[str, Tensor]) -> bool:
        """Return whether ``parameters`` have changed since the last push copied them.

        After a pull, return False: a difference from the base can be a rounding error.
        """
        if self._pulled:
            return False
        now = self.free()
        self.copies.read(parameters, now)
        pairs = zip(self.partition.whole(now), self.partition.whole(self._base[0]), strict=True)
        return any(not torch.equal(own.view(torch.uint8), copied.view(torch.uint8)) for own, copied in pairs)

    def base_parameters(self) -> Tensor:
        """Return the base as one storage. No push or pull may be running in a thread."""
        if len(self._base) == 1:
            return self._base[0]
        merged = self.free()
        copies, moves = (self.partition.whole(storage) for storage in self._base)
        for out, copy, move in zip(self.partition.whole(merged), copies, moves, strict=True):
            torch.add(copy, move, out=out)
        self._base = (merged,)
        return merged

    def free(self, *also: Tensor) -> Tensor:
        """Return a storage that is neither in use here nor in ``also``."""
        push = () if self.push is None else (self.push.copy, *self.push.since, self.push.delta)
        pull = () if self.pull is None else (*self.pull.since, self.pull.received, self.pull.move)
        return self.copies.take((*self._base, *push, *pull, *also))
