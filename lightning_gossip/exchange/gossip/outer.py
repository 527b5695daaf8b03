"""Elastic gossip with an outer step."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack

import torch
from torch import Tensor

from lightning_gossip.exchange.gossip.in_flight import InFlight
from lightning_gossip.exchange.outer_state import OuterState
from lightning_gossip.replica.snapshots.chunks import HOST, Chunks, batches, chunk_size, ranges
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

    Attributes:
        state: global parameters and momentum.
    """

    def __init__(self, step: OuterStep, trained: Trained) -> None:
        self.state = OuterState(step, widens=False)
        self._trained = trained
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
        exact, outer = self._exact_of(snapshot), self.state.step.at(step)
        others = self._trained.without_optimizer(parameters)
        device, proposals = next((p.device for p in parameters.values()), HOST), exact.views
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
        snapshots = [buffer.views for buffer in exchange.open((exchange.own, *received))]
        parameters, proposal, exchange.proposal = exchange.parameters, exchange.proposal, None
        proposed = None if proposal is None else proposal.views
        others = self._trained.without_optimizer(parameters)
        replaced = self.state.new_among(parameters)  # since the snapshot

        def change(name: str, where: slice, proposals: Mapping[str, Tensor] | None, weight: float | None) -> bool:
            """Apply the outer step to a chunk, and then the mixing if that is finite; None leaves either out."""
            with Chunks(parameters[name].device) as chunks, ExitStack() as stack:
                theta = chunks.changed(parameters[name], where)
                stack.enter_context(move.changing([(name, where)], [theta]))
                [start], [velocity] = self.state.changed(chunks, [(name, where)])
                if proposals is not None:
                    theta.add_(start)
                    start.copy_(chunks.read(proposals[name], where))
                if weight is None:
                    return False
                mine, *theirs = (chunks.read(views[name], where) for views in snapshots)
                mixing = sum_of_differences(mine, theirs, torch.empty_like(start)).mul_(weight)
                if finite := is_finite(mixing):
                    self.state.step.absorb(mixing, theta, start, None if name in others else velocity)
                return finite

        places = [
            (name, where)
            for name, view in snapshots[0].items()
            if name not in replaced
            for where in ranges(view.numel(), parameters[name].device)
        ]
        mixed = 0  # chunks before the first one that is not finite
        with overlapped():
            for number, place in enumerate(places):
                mixed += change(*place, proposed, -weight if received and mixed == number else None)
        if not received or mixed == len(places):
            return True
        for place in places[:mixed]:
            change(*place, None, weight)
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
