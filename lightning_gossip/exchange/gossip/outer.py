"""Elastic gossip with an outer step. Snapshots and mixing are those of plain gossip, to which this adds three things:

1. :meth:`OuterGossip.propose` makes the outer step a → y. The snapshot holds y in place of the weights θ(t).
2. :meth:`OuterGossip.complete` moves the replica by y − θ(t), when the exchange is applied.
3. :meth:`OuterGossip.absorbing` lets the global parameters and the momentum follow the mixing.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.exchange.outer_state import OuterState, for_saving
from lightning_gossip.replica.snapshots.chunks import (
    HOST,
    Chunks,
    batches,
    batches_by_dtype,
    chunk_size,
    copy_all,
    empty_on,
)
from lightning_gossip.replica.snapshots.flat import FlatBuffer
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.trained import Trained
from lightning_gossip.replica.writes.record import Edits
from lightning_gossip.rules.moves import Move, Places
from lightning_gossip.rules.outer import OuterStep


@dataclass(frozen=True)
class Proposal:
    """An outer step that the replica has not made yet: it moves the parameters in ``moves`` by ``factor`` times these.

    With an ``outer_lr`` of 1, ``moves`` is the momentum itself.
    """

    moves: Mapping[str, Tensor]
    factor: float = 1.0

    def state_dict(self) -> dict[str, Any]:
        """Return the arguments of an equal proposal, with copies in host memory."""
        return {"moves": for_saving(self.moves), "factor": float(self.factor)}


class OuterGossip:
    """Makes the outer steps of one replica.

    Args:
        step: outer step that is made in each round.
        trained: knows which parameters optimizers own. Others are mixed without an outer step.
        edits: knows which parameters the script has edited. They have no outer step in the next round.

    Attributes:
        state: global parameters and momentum.
    """

    def __init__(self, step: OuterStep, trained: Trained, edits: Edits) -> None:
        self.state = OuterState(step, widens=False)
        self._trained = trained
        self._edits = edits
        self._moves: dict[str, Tensor] = {}  # 1-D; none if the momentum tells them

    @torch.no_grad()
    @overlapped()
    def propose(self, step: int, parameters: Mapping[str, Tensor]) -> Proposal:
        """Make the outer step of the run's ``step``, and leave its result in the global parameters."""
        outer = self.state.step.at(step)
        edited = self._edits.find_for_round(parameters)
        self._edits.names -= edited
        others = self._trained.without_optimizer(parameters) | edited | self._edits.frozen_among(parameters)
        copy_all({name: self.state.global_parameters[name] for name in others}, parameters)
        stepped = {name: p for name, p in parameters.items() if name not in others}
        moves = {} if self.state.step.moves_by_momentum else self._room_for_moves(stepped)
        starts, velocities = self.state.flat()
        device = _device_of(stepped)
        for batch in batches_by_dtype(stepped, chunk_size(device)):
            with Chunks(device) as chunks:
                outer.propose(
                    chunks.read_all(stepped, batch),
                    chunks.changed_all(starts, batch),
                    chunks.changed_all(velocities, batch) if velocities else [],
                    chunks.changed_all(moves, batch, reads=False) if moves else None,
                )
        if moves:
            return Proposal(moves)
        return Proposal({name: velocities[name] for name in stepped}, outer.momentum)

    @torch.no_grad()
    @overlapped()
    def complete(self, proposal: Proposal, parameters: Mapping[str, Tensor], move: Move) -> None:
        """Apply an outer step to the ``parameters`` for which it was proposed; called before they are mixed."""
        device = _device_of(parameters)
        for batch in batches(proposal.moves, chunk_size(device)):
            with Chunks(device) as chunks:
                theta = chunks.changed_all(parameters, batch)
                move.add(batch, theta, chunks.read_all(proposal.moves, batch), proposal.factor)

    def absorbing(self, parameters: Mapping[str, Tensor], move: Move) -> Move:
        """Return a move that mixes ``parameters`` as ``move`` does, and changes the outer state with them."""
        replaced = self.state.new_among(parameters)  # since the snapshot
        others = self._trained.without_optimizer(parameters)
        starts, velocities = self.state.flat()
        starts = {name: start for name, start in starts.items() if name not in replaced}
        velocities = {name: v for name, v in velocities.items() if name in starts and name not in others}
        return _Absorbing(move, [(starts, 1.0), (velocities, self.state.step.absorbed)])

    @torch.no_grad()
    def reset_to(self, parameters: Mapping[str, Tensor], snapshot: FlatBuffer) -> None:
        """Copy a partner's snapshot to a replica that is not finite, and start a new round from it without momentum."""
        snapshot.copy_to(parameters)
        snapshot.copy_to({name: self.state.global_parameters[name] for name in snapshot.views})
        for name in self.state.velocities.keys() & snapshot.views.keys():
            self.state.velocities[name].zero_()

    def reset(self) -> None:
        """Reset global parameters and momentum; the next step starts from the current parameters."""
        self.state = OuterState(self.state.step, widens=False, home=self.state.home)
        self._moves = {}

    def keep_on(self, device: torch.device) -> None:
        """Keep the state in the memory of ``device`` from now on."""
        self.state.keep_on(device)
        self._moves = {}

    def _room_for_moves(self, stepped: Mapping[str, Tensor]) -> dict[str, Tensor]:
        for name in stepped:
            start = self.state.flat()[0][name]
            room = self._moves.get(name)
            if room is None or (room.shape, room.dtype) != (start.shape, start.dtype):
                self._moves[name] = empty_on(start.device, start.shape, start.dtype)
        return {name: self._moves[name] for name in stepped}


@dataclass
class _Absorbing(Move):
    """Makes the move ``inner``, and adds a share of it to other tensors with the parameters' names."""

    inner: Move
    followers: Sequence[tuple[Mapping[str, Tensor], float]]

    def add(self, batch: Places, chunks: Sequence[Tensor], moves: Sequence[Tensor], alpha: float = 1) -> None:
        self.inner.add(batch, chunks, moves, alpha)
        device = moves[0].device
        for part in _in_chunks(batch, moves, chunk_size(device)):
            for tensors, share in self.followers:
                if own := [piece for piece in part if piece[0] in tensors]:
                    with Chunks(device) as fetched:
                        followers = fetched.changed_all(tensors, [(name, where) for name, where, _ in own])
                        torch._foreach_add_(followers, [move for _, _, move in own], alpha=alpha * share)


def _in_chunks(batch: Places, moves: Sequence[Tensor], most: int) -> Iterator[list[tuple[str, slice, Tensor]]]:
    """Yield up to ``most`` elements of the moves at a time, 1-D. A GPU passes all at once if it has summed them."""
    starts = {name: where.start for name, where in batch}
    flat = {name: move.flatten() for name, move in zip(starts, moves, strict=True)}
    for part in batches(flat, most):
        pieces = Chunks(moves[0].device).read_all(flat, part)
        yield [
            (name, slice(starts[name] + where.start, starts[name] + where.stop), piece)
            for (name, where), piece in zip(part, pieces, strict=True)
        ]


def _device_of(parameters: Mapping[str, Tensor]) -> torch.device:
    return next((p.device for p in parameters.values()), HOST)
