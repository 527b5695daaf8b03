"""Elastic gossip with an outer step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.exchange.outer_state import OuterState
from lightning_gossip.replica.snapshots.flat import FlatBuffer
from lightning_gossip.replica.snapshots.flat_mixing import Scratch
from lightning_gossip.replica.trained import Trained
from lightning_gossip.rules.mixing import is_finite, sum_of_differences
from lightning_gossip.rules.outer import OuterStep


class OuterGossip:
    """Outer steps of one replica, whose results it exchanges.

    Between :meth:`propose` and :meth:`apply`, the global parameters in :class:`OuterState` are replaced by the change y
    − θ(t) that the outer step makes. The old values are not needed again, and the new ones, y, are in the snapshot. If
    the snapshot is rounded, y needs a separate buffer, of about the size that the narrower wire dtype saves.

    Args:
        step: outer step that is made in each round.
        trained: knows which parameters optimizers own. Others are mixed without an outer step.
    """

    def __init__(self, step: OuterStep, trained: Trained) -> None:
        self._state = OuterState(step)
        self._trained = trained
        self._exact: FlatBuffer | None = None
        self._scratch = Scratch()

    def follow(self, exchanged: Mapping[str, Tensor]) -> None:
        """Begin a step: see :meth:`OuterState.follow`."""
        self._state.follow(exchanged)

    @torch.no_grad()
    def propose(
        self,
        step: int,
        parameters: Mapping[str, Tensor],
        snapshot: FlatBuffer,
        anchor: Mapping[str, Tensor] | None = None,
    ) -> FlatBuffer:
        """Make the outer step, and write its result to ``snapshot``, rounded to the wire dtype.

        Args:
            step: current step of the training.
            parameters: exchanged parameters θ(t), by name.
            snapshot: buffer that partners receive.
            anchor: see :meth:`FlatBuffer.pack`.

        Returns:
            The unrounded result y; ``snapshot`` itself if nothing is rounded.
        """
        exact, outer = self._exact_of(snapshot), self._state.step.at(step)
        others = self._trained.without_optimizer(parameters)
        for name, proposal in exact.views.items():
            for start, velocity, theta, y in self._state.pieces(name, parameters[name].detach(), proposal):
                if name in others:
                    y.copy_(theta)
                else:
                    outer.propose(theta, start, velocity, out=y)
                torch.sub(y, theta, out=start)
        if exact is not snapshot:
            snapshot.pack(exact.views, anchor)
        return exact

    @torch.no_grad()
    def apply(
        self,
        parameters: Mapping[str, Tensor],
        proposal: FlatBuffer,
        own: FlatBuffer,
        received: Sequence[FlatBuffer],
        weight: float,
    ) -> bool:
        """Apply the outer step and the mixing, c = −weight · Σ_k (own − received_k), in one pass over the parameters.

        Args:
            parameters: the parameters given to :meth:`propose`, now with the optimizer's updates.
            proposal: result of :meth:`propose`.
            own: snapshot that :meth:`propose` wrote.
            received: partners' snapshots, in ascending rank; may be empty.
            weight: weight of the sum.

        Returns:
            Whether all differences were finite. If not, nothing is mixed in, but the outer step is applied.
        """
        return self._move(parameters, proposal, own, received, weight)

    @torch.no_grad()
    def mix(
        self, parameters: Mapping[str, Tensor], own: FlatBuffer, received: Sequence[FlatBuffer], weight: float
    ) -> bool:
        """Mix as :meth:`apply` does, after the outer step was applied."""
        return self._move(parameters, None, own, received, weight)

    @torch.no_grad()
    def take(self, parameters: Mapping[str, Tensor], snapshot: FlatBuffer) -> None:
        """Copy a partner's snapshot to a replica that is not finite, and start a new round from it without momentum."""
        snapshot.copy_to(parameters)
        snapshot.copy_to({name: self._state.global_parameters[name] for name in snapshot.views})
        for name in self._state.velocities.keys() & snapshot.views.keys():
            self._state.velocities[name].zero_()

    def _move(
        self,
        parameters: Mapping[str, Tensor],
        proposal: FlatBuffer | None,
        own: FlatBuffer,
        received: Sequence[FlatBuffer],
        weight: float,
    ) -> bool:
        snapshots = [buffer.views for buffer in (own, *received)]
        proposed = None if proposal is None else proposal.views
        others = self._trained.without_optimizer(parameters)
        mixed: list[tuple[Any, ...]] = []
        finite = True
        replaced = self._state.new_among(parameters)
        for name in own.views:
            if name in replaced:  # since the snapshot
                continue
            parameter, next_start = parameters[name].detach(), (proposed or snapshots[0])[name]
            for start, velocity, theta, y, mine, *theirs in self._state.pieces(
                name, parameter, next_start, *(views[name] for views in snapshots)
            ):
                if proposed is not None:
                    theta.add_(start)
                    start.copy_(y)
                if theirs and finite:
                    momentum = None if name in others else velocity
                    finite = self._absorb(theta, start, momentum, mine, theirs, -weight)
                    mixed.append((theta, start, momentum, mine, *theirs))
        if not finite:
            for theta, start, velocity, mine, *theirs in mixed[:-1]:
                self._absorb(theta, start, velocity, mine, theirs, weight)
        return finite

    def _absorb(
        self,
        theta: Tensor,
        start: Tensor,
        velocity: Tensor | None,
        mine: Tensor,
        theirs: Sequence[Tensor],
        weight: float,
    ) -> bool:
        """Move a piece by weight · Σ_k (mine − theirs_k) if that is finite; return whether it is."""
        move = sum_of_differences(mine, theirs, self._scratch.like(start)).mul_(weight)
        if not is_finite(move):
            return False
        self._state.step.absorb(move, theta, start, velocity)
        return True

    def reset(self) -> None:
        """Reset global parameters and momentum; the next step starts from the current parameters."""
        self._state = OuterState(self._state.step)

    def state_dict(self) -> dict[str, Any]:
        """Return the outer state as tensors; see the class for its contents after :meth:`propose`."""
        return self._state.state_dict()

    def load_state_dict(self, state: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Continue from a state that :meth:`state_dict` returned; errors as in :meth:`OuterState.load_state_dict`."""
        self._state.load_state_dict(state, parameters)

    def _exact_of(self, snapshot: FlatBuffer) -> FlatBuffer:
        if not snapshot.layout.narrows:
            return snapshot
        if self._exact is None or self._exact.layout.fingerprint != snapshot.layout.unrounded.fingerprint:
            self._exact = FlatBuffer.empty(snapshot.layout.unrounded, snapshot.storage.device)
        return self._exact
