"""Buffers that training changes follow rank 0, as under DDP, which broadcasts them before every forward pass.

Every few steps, rank 0 posts the buffers that it has seen changing. Another rank copies those that differ from its own,
and *holds* them: it restores them before each step, or its own data would pull them away again. Buffers that are equal
on all ranks, such as a schedule, are thus never delayed. Whole numbers, such as counters, are not held either. Nor are
buffers that move like rank 0's by themselves (:mod:`.buffer_moves`): a held sum would not fit its count.

In a synchronous scheme, a rank waits for the post of its own step, so results are reproducible. Otherwise it takes the
latest post after an exchange, and keeps what it does not hold, because each rank counts its own steps. A rank whose
buffers are constant neither reads nor waits.
"""

from __future__ import annotations

import math
from collections.abc import Container, Iterator, Mapping
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_gossip.coordination.bulletin import Bulletin, Value
from lightning_gossip.exchange.buffer_moves import BufferMoves
from lightning_gossip.exchange.run import Run
from lightning_gossip.exchange.wrapper import ExchangeWrapper
from lightning_gossip.replica.checks.health import nonfinite_among
from lightning_gossip.replica.comparison import shared_buffers
from lightning_gossip.replica.tensors import describe, digests, elements_of, has_mean

_SHORTEST_INTERVAL = 8
"""Steps between two posts, unless exchanges are rarer."""

_LONGEST_GAP = 256
"""Steps between two checks of the buffers that have been constant. The gap doubles up to this."""


def follow_buffers(run: Run) -> None:
    """Wrap the exchange if the module has a buffer that may have to follow rank 0."""
    if run.membership.place.world_size > 1 and any(_candidates(run.replica.module)):
        FollowedBuffers.attach(run)


def _candidates(module: nn.Module) -> Iterator[str]:
    """Yield the names of the buffers, also of those that are None, except for statistics that each replica keeps."""
    averaged: set[str] = set()
    for path, layer in module.named_modules():
        prefix = path and f"{path}."
        averaged.update(prefix + name for name in getattr(layer, "averaged_buffers", ()))
        for name in layer._buffers.keys():  # noqa: SIM118 - those of a scripted module are not iterable
            if prefix + name not in averaged and not _is_of_replica(layer, name):
                yield prefix + name


def _is_of_replica(layer: nn.Module, name: str) -> bool:
    """Whether a buffer belongs to torch's BatchNorm, InstanceNorm or spectral norm, and so to the replica's weights."""
    if hasattr(layer, "track_running_stats") or hasattr(layer, "n_power_iterations"):
        return True
    return name.endswith(("_u", "_v")) and hasattr(layer, f"{name[:-2]}_orig")  # spectral norm as a hook


class FollowedBuffers(ExchangeWrapper):
    """Posts, copies and holds buffers before the steps of a run."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._untrained = run.untrained
        self._waits = run.scheme.synchronous and not run.scheme.is_adaptive
        period = run.scheme.as_json().get("period", 1) if self._waits else 1
        self._interval = period * math.ceil(_SHORTEST_INTERVAL / period)
        self._constant: dict[str, str] | None = None  # digests of the buffers that have not changed so far
        self._changing: set[str] = set()
        self._began_at = self._check_at = 0
        self._held: dict[str, Tensor] = {}
        self._moves = BufferMoves()
        self._has_newer = False  # whether the module has got rank 0's buffers in another way since the last step
        self._read_after = 0  # the number of exchanges at the last read

    @cached_property
    def _bulletin(self) -> Bulletin:
        return Bulletin(self._membership.coordinator, self._interval)  # a joining rank may have replaced it until now

    def begin_step(self) -> None:
        """Bring the buffers up to date, and begin a step."""
        step = self._exchange.step
        if self._has_newer:
            self._has_newer = False
            self._held = {name: own.clone() for name, own in self._fitting(self._held).items()}
        if self._constant is None:
            buffers = self._buffers()
            self._constant, self._began_at = _hashes(buffers), step
            self._moves.begin(buffers)
        if step > 0 and step % self._interval == 0:
            with self._membership.coordinator.reaching_store():
                self._synchronize(step, self._constant)
        if self._held:
            self._write(self._held)
        self.inner.begin_step()

    def before_swap(self) -> None:
        """Hold the values that the consensus model leaves in the module."""
        self._has_newer = True
        self.inner.before_swap()

    def forget_updates(self) -> None:
        """Hold nothing, because the module may have been replaced."""
        self._held = {}
        self.inner.forget_updates()

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the exchange, with what is known of the buffers."""
        own = {
            "constant": self._constant,
            "changing": sorted(self._changing),
            "began_at": self._began_at,
            "check_at": self._check_at,
            "held": {name: value.cpu() for name, value in self._held.items()},
            "has_newer": self._has_newer,
            "moves": self._moves.state_dict(),
        }
        return self.inner.state_dict() | {"buffers": own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from :meth:`state_dict`. A joining rank, and a model with new buffers, start to watch them anew."""
        own = state.get("buffers", {})
        self._constant = own.get("constant")
        self._changing = set(own.get("changing", ()))
        self._began_at, self._check_at = own.get("began_at", 0), own.get("check_at", 0)
        self._held = {name: value.to(self._replica.device) for name, value in own.get("held", {}).items()}
        self._has_newer = own.get("has_newer", False)
        self._moves.load_state_dict(own.get("moves", {}))
        self._bulletin.withdraw()
        self.inner.load_state_dict(state)

    def _synchronize(self, step: int, constant: Mapping[str, str]) -> None:
        if step >= self._check_at:
            self._check_at = step + min(step - self._began_at, _LONGEST_GAP)
            now = _hashes({name: own for name, own in self._buffers().items() if name not in self._changing})
            self._changing |= {name for name, digest in now.items() if digest != constant.get(name)}
        membership = self._membership
        # Ranks learn at different steps that the first member is lost. Only a barrier lets them rely on its successor.
        first, leader = membership.members[0], membership.coordinator.active[0]
        if membership.place.rank in (first, leader):
            self._post(step)
        if membership.place.rank == leader:
            self._held = {}
        elif self._changing and self._waits:
            self._copy(leader, step if leader == first else None)
        elif self._changing and self._exchange.completed != self._read_after:
            self._read_after = self._exchange.completed
            self._copy(leader, None)

    def _post(self, step: int) -> None:
        """Post the changing buffers. An empty post tells the ranks that wait for it that there are none."""
        buffers = self._named(self._changing) if self._changing else {}
        hashes = _hashes(buffers)
        values = {name: Value(describe(own), hashes[name], partial(_as_bytes, own)) for name, own in buffers.items()}
        self._bulletin.post(step, values)

    def _copy(self, leader: int, step: int | None) -> None:
        """Copy the leader's buffers that differ from this rank's, and choose those to hold."""
        entries = self._bulletin.read(leader, step)
        posted = self._named(entries)
        fitting = {name: own for name, own in posted.items() if entries[name].kind == describe(own)}
        hashes = _hashes(fitting)
        differing = {name: entries[name] for name in fitting if entries[name].digest != hashes[name]}
        for name in entries.keys() - differing.keys():
            self._held.pop(name, None)
        for name in fitting.keys() - differing.keys():
            self._moves.note(name, fitting[name], fitting[name], is_copied=True)
        values = {name: _as_tensor(data, fitting[name]) for name, data in self._bulletin.fetch(differing).items()}
        for name in nonfinite_among(values):
            del values[name]
        for name, value in values.items():
            self._moves.note(name, fitting[name], value, is_copied=self._waits)
            if not _is_whole(value) and self._moves.needs_holding(name):
                self._held[name] = value.to(fitting[name].device)
            elif self._held.pop(name, None) is not None or self._waits:
                self._write({name: value})
            else:
                continue
            self._untrained.note_copy(name, bytes.fromhex(entries[name].digest))

    def _write(self, values: Mapping[str, Tensor]) -> None:
        buffers = self._fitting(values)
        with torch.inference_mode():  # a validation may have assigned an inference tensor
            for name, own in buffers.items():
                own.copy_(values[name])

    def _fitting(self, values: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the module's current buffers that have the names, shapes and dtypes of ``values``."""
        return {name: own for name, own in self._named(values).items() if describe(own) == describe(values[name])}

    def _named(self, names: Container[str]) -> dict[str, Tensor]:
        """Return the current buffers that have these names, and can be written in place."""
        buffers = {name: buffer for name, buffer in self._replica.module.named_buffers() if name in names}
        return elements_of(buffers, buffers)

    def _buffers(self) -> dict[str, Tensor]:
        """Return all buffers that may follow rank 0. The ranks of a replica call this together, as it may reshard."""
        shared = shared_buffers(self._replica.module)
        return elements_of(shared, (name for name in _candidates(self._replica.module) if name in shared))


def _hashes(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    return {name: digest.hex() for name, digest in digests(tensors).items()}


def _as_bytes(tensor: Tensor) -> bytes:
    copy = tensor.to("cpu", memory_format=torch.contiguous_format, copy=True)  # `numpy()` would prevent a `resize_`
    return copy.view(-1).view(torch.uint8).numpy().tobytes()


def _as_tensor(data: bytearray, like: Tensor) -> Tensor:
    return torch.frombuffer(data, dtype=like.dtype).view(like.shape).clone()


def _is_whole(value: Tensor) -> bool:
    if value.is_complex():
        return False
    return not has_mean(value) or not value.double().frac().any()
