"""Elastic gossip with an outer step."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import islice

import torch
from torch import Tensor

from lightning_gossip.exchange.gossip.in_flight import Decoded, InFlight
from lightning_gossip.exchange.outer_state import OuterState
from lightning_gossip.replica.edits import Edits
from lightning_gossip.replica.snapshots.chunks import HOST, Chunks, batches, chunk_size
from lightning_gossip.replica.snapshots.flat import FlatBuffer
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.trained import Trained
from lightning_gossip.replica.updates import Move
from lightning_gossip.rules.mixing import is_finite, sum_of_differences
from lightning_gossip.rules.outer import OuterStep


class OuterGossip:
    """Makes the outer steps of one replica. The replica sends its partners their results in place of its weights.

    Between :meth:`propose` and :meth:`apply`, the global parameters in :class:`OuterState` are replaced by the change y
    − θ(t) that the outer step makes. The old values are not needed again, and the new ones, y, are in the snapshot. If
    the snapshot is rounded, y needs a separate buffer, of about the size that the narrower wire dtype saves.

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
        self._exact: FlatBuffer | None = None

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
            step: current step of the run.
            parameters: exchanged parameters θ(t), by name.
            snapshot: buffer that partners receive.
            anchor: see :meth:`FlatBuffer.pack`.

        Returns:
            The unrounded result y; ``snapshot`` itself if nothing is rounded.
        """
        exact = self._exact_of(snapshot)
        outer = self.state.step.at(step)
        edited = self._edits.find(parameters)
        self._edits.names -= edited
        others = self._trained.without_optimizer(parameters) | edited
        device = next((p.device for p in parameters.values()), HOST)
        proposals = exact.views
        with overlapped():
            for batch in batches(proposals, chunk_size(device)):
                with Chunks(device) as chunks:
                    own = chunks.read_all(parameters, batch), chunks.changed_all(proposals, batch, reads=False)
                    state = self.state.changed(chunks, batch)
                    for (name, _), theta, y, start, velocity in zip(batch, *own, *state, strict=True):
                        if name in others:
                            y.copy_(theta)
                        else:
                            outer.propose(theta, start, velocity, out=y)
                        torch.sub(y, theta, out=start)
        if exact is not snapshot:
            snapshot.pack(exact.views, anchor)
        return exact

    @torch.no_grad()
    def apply(self, exchange: InFlight, received: Sequence[Tensor], weight: float, move: Move) -> bool:
        """Apply the outer step and the mixing, c = −weight · Σ_k (own − received_k), in one pass over the parameters.

        Args:
            exchange: holds what :meth:`propose` has written. Its proposal is used up, so a second call only mixes.
            received: partners' snapshots, in ascending rank; may be empty.
            weight: weight of the sum.
            move: the pending change of the exchange's parameters.

        Returns:
            Whether all differences were finite. If not, nothing is mixed in, but the outer step is applied.
        """
        parameters = exchange.parameters
        proposed = None if exchange.proposal is None else exchange.proposal.views
        exchange.proposal = None
        others = self._trained.without_optimizer(parameters)
        replaced = self.state.new_among(parameters)  # since the snapshot

        def decoded() -> Iterator[Decoded]:
            return (chunk for chunk in exchange.decoded(received) if chunk.name not in replaced)

        def change(chunk: Decoded, proposals: Mapping[str, Tensor] | None, weight: float | None) -> bool:
            """Apply the outer step to a chunk, and then the mixing if that is finite; None leaves either out."""
            place = [(chunk.name, chunk.where)]
            with Chunks(exchange.device) as chunks, ExitStack() as stack:
                [theta] = chunks.changed_all(parameters, place)
                stack.enter_context(move.changing(place, [theta]))
                [start], [velocity] = self.state.changed(chunks, place)
                if proposals is not None:
                    theta.add_(start)
                    start.copy_(chunks.read(proposals[chunk.name], chunk.where))
                if weight is None:
                    return False
                mixing = sum_of_differences(chunk.own, chunk.received, torch.empty_like(start)).mul_(weight)
                if not is_finite(mixing):
                    return False
                self.state.step.absorb(mixing, theta, start, None if chunk.name in others else velocity)
                return True

        mixed = 0  # chunks before the first one that is not finite
        is_mixing = bool(received)
        with overlapped():
            for chunk in decoded():
                is_mixing = change(chunk, proposed, -weight if is_mixing else None)
                mixed += is_mixing
        if is_mixing or not received:
            return True
        for chunk in islice(decoded(), mixed):
            change(chunk, None, weight)
        return False

    @torch.no_grad()
    def reset_to(self, parameters: Mapping[str, Tensor], snapshot: FlatBuffer) -> None:
        """Copy a partner's snapshot to a replica that is not finite, and start a new round from it without momentum."""
        snapshot.copy_to(parameters)
        snapshot.copy_to({name: self.state.global_parameters[name] for name in snapshot.views})
        for name in self.state.velocities.keys() & snapshot.views.keys():
            self.state.velocities[name].zero_()

    def reset(self) -> None:
        """Reset global parameters and momentum; the next step starts from the current parameters."""
        self.state = OuterState(self.state.step, widens=False)

    def _exact_of(self, snapshot: FlatBuffer) -> FlatBuffer:
        if not snapshot.layout.narrows:
            return snapshot
        if self._exact is None or self._exact.layout.fingerprint != snapshot.layout.unrounded.fingerprint:
            self._exact = FlatBuffer.empty(snapshot.layout.unrounded, HOST)
        return self._exact
