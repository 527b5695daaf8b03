"""Elastic gossip with an outer step. Snapshots and mixing are those of plain gossip, to which this adds three things:

1. :meth:`OuterGossip.propose` makes the outer step a → y. The snapshot holds y in place of the weights θ(t).
2. :meth:`OuterGossip.complete` moves the replica by y − θ(t), when the exchange is applied.
3. :meth:`OuterGossip.absorbing` lets the global parameters and the momentum follow the mixing.

The state lies flat in the layout of the snapshots, so only the parameters themselves are read and moved one by one.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.outer_state import FlatOuterState, for_saving
from lightning_gossip.host.phases import phase
from lightning_gossip.replica.snapshots.chunks import HOST, Chunks, borrowed, copy_all, empty_on, ranges, stretch_size
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout
from lightning_gossip.replica.snapshots.flat_state import FlatState, separate
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.snapshots.segments import FlatValues
from lightning_gossip.replica.trained import Trained
from lightning_gossip.replica.writes.record import Edits
from lightning_gossip.rules.mixing import Absorb
from lightning_gossip.rules.moves import Move
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.stretches import Stretch


@dataclass(frozen=True)
class Proposal:
    """An outer step that the replica has not made yet: it moves the parameters by ``factor`` times ``moves``.

    Attributes:
        layout: the layout of ``moves``.
        moves: with an ``outer_lr`` of 1, the momentum itself.
        factor: multiplies ``moves``.
        others: the parameters that have no outer step. Their part of ``moves`` has no meaning.
    """

    layout: FlatLayout
    moves: FlatValues
    factor: float
    others: frozenset[str]

    def state_dict(self) -> dict[str, Any]:
        """Return copies of the moves in host memory, 1-D and by name, and the factor."""
        views = self.layout.by_name(self.moves)
        moves = {name: view.view(-1) for name, view in views.items() if name not in self.others}
        return {"moves": for_saving(separate(moves)), "factor": float(self.factor)}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any], layout: FlatLayout) -> Proposal:
        """Return the proposal of :meth:`state_dict`, for an exchange with this layout."""
        moves = FlatState(layout.codec)
        moves.add_copies({name: move.view(layout.shapes[name]) for name, move in state["moves"].items()})
        others = frozenset(layout.shapes).difference(moves)
        return cls(layout, moves.flat(layout), state.get("factor", 1.0), others)


class OuterGossip:
    """Makes the outer steps of one replica.

    Args:
        step: outer step that is made in each round.
        trained: knows which parameters optimizers own. Others are mixed without an outer step.
        edits: knows which parameters the script has edited. They have no outer step in the next round.
        codec: the codec of the snapshots.

    Attributes:
        state: global parameters and momentum.
    """

    def __init__(self, step: OuterStep, trained: Trained, edits: Edits, codec: Codec | None) -> None:
        self.state = FlatOuterState(step, codec)
        self._trained = trained
        self._edits = edits
        self._moves = FlatValues({})  # empty if the momentum tells them

    @torch.no_grad()
    def propose(self, step: int, parameters: Mapping[str, Tensor], layout: FlatLayout) -> Proposal:
        """Make the outer step of the run's ``step``, and leave its result in the global parameters."""
        outer = self.state.step.at(step)
        edited = self._edits.find_for_round(parameters)
        self._edits.names -= edited
        others = self._trained.without_optimizer(parameters) | edited | self._edits.frozen_among(parameters)
        with phase("outer_step"):
            proposal = self._step(outer, parameters, layout, frozenset(others))
        with overlapped():
            copy_all({name: self.state.global_parameters[name] for name in others}, parameters)
        return proposal

    @overlapped()
    def _step(
        self, outer: OuterStep, parameters: Mapping[str, Tensor], layout: FlatLayout, others: frozenset[str]
    ) -> Proposal:
        """Make the outer step of all parameters but the ``others``, whose state does not change."""
        starts = self.state.global_parameters.flat(layout)
        velocities = self.state.velocities.flat(layout) if self.state.velocities else None
        moves = None if self.state.step.moves_by_momentum else self._room_for_moves(starts)
        device = _device_of(parameters)
        for stretch in layout.stretches(device):
            if not stretch.without(others).pieces:
                continue
            whole = slice(0, stretch.numel)
            with Chunks(device) as chunks, _stepped(chunks, parameters, stretch, others) as (theta, split):
                outer.propose(
                    theta,
                    split(chunks.changed(starts.at(stretch), whole)),
                    [] if velocities is None else split(chunks.changed(velocities.at(stretch), whole)),
                    None if moves is None else split(chunks.overwritten(moves.at(stretch), whole)),
                )
        if moves is not None:
            return Proposal(layout, moves, 1.0, others)
        return Proposal(layout, self.state.velocities.flat(layout), outer.momentum, others)

    @torch.no_grad()
    @overlapped()
    def complete(self, proposal: Proposal, parameters: Mapping[str, Tensor], move: Move) -> None:
        """Apply an outer step to the ``parameters`` for which it was proposed; called before they are mixed."""
        device = _device_of(parameters)
        for stretch in proposal.layout.stretches(device):
            stepped = stretch.without(proposal.others)
            if not stepped.pieces:
                continue
            with Chunks(device) as chunks:
                theta = chunks.pieces(parameters, stepped, changed=True)
                moves = chunks.read(proposal.moves.by_dtype[stretch.dtype], stretch.where)
                move.add(stepped.batch, theta, stepped.views(moves), proposal.factor)

    def absorbing(self, parameters: Mapping[str, Tensor], layout: FlatLayout) -> Absorb:
        """Return a function that changes the outer state with each chunk of a mixing of ``parameters``."""
        state = self.state
        replaced = frozenset(state.new_among(parameters))  # since the snapshot
        without_momentum = replaced | self._trained.without_optimizer(parameters)
        starts = state.global_parameters.flat(layout, ignored=replaced)
        velocities = state.velocities.flat(layout, ignored=replaced) if state.velocities else None

        def absorb(stretch: Stretch, change: Tensor, alpha: float) -> None:
            _add(starts.at(stretch), change, alpha, stretch.runs(without=replaced))
            if velocities is not None:
                runs = stretch.runs(without=without_momentum)
                _add(velocities.at(stretch), change, alpha * state.step.absorbed, runs)

        return absorb

    @torch.no_grad()
    def reset_to(self, parameters: Mapping[str, Tensor], snapshot: FlatBuffer) -> None:
        """Copy a partner's snapshot to a replica that is not finite, and start a new round from it without momentum."""
        snapshot.copy_to(parameters)
        snapshot.copy_to({name: self.state.global_parameters[name] for name in snapshot.views})
        for name in self.state.velocities.keys() & snapshot.views.keys():
            self.state.velocities[name].zero_()

    def reset(self) -> None:
        """Reset global parameters and momentum; the next step starts from the current parameters."""
        self.state.reset()
        self._moves = FlatValues({})

    def salvage(self) -> dict[str, Any]:
        """Return the momentum for an emergency checkpoint; an exchange overwrites the global parameters."""
        return {"gossip": self.state.saved(self.state.velocities)}

    def load_salvaged(self, salvaged: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Begin a round at ``parameters`` with the momentum from :meth:`salvage`; ignore another outer step's state."""
        if velocities := salvaged.get("gossip"):
            starts = {name: parameter.detach() for name, parameter in parameters.items() if name in velocities}
            self.state.load_state_dict({"starts": starts, "velocities": velocities}, parameters)

    def keep_on(self, device: torch.device) -> None:
        """Keep the state in the memory of ``device`` from now on."""
        self.state.keep_on(device)
        self._moves = FlatValues({})

    def _room_for_moves(self, starts: FlatValues) -> FlatValues:
        by_dtype = {}
        for dtype, start in starts.by_dtype.items():
            room = self._moves.by_dtype.get(dtype)
            if room is None or (room.shape, room.dtype) != (start.shape, start.dtype):
                room = empty_on(start.device, start.shape, start.dtype)
            by_dtype[dtype] = room
        self._moves = FlatValues(by_dtype)
        return self._moves


@contextmanager
def _stepped(
    chunks: Chunks, parameters: Mapping[str, Tensor], stretch: Stretch, others: frozenset[str]
) -> Iterator[tuple[list[Tensor], Callable[[Tensor], list[Tensor]]]]:
    """Yield the parameters of a stretch but the ``others``, and a function that splits flat values in the same way.

    Many small parameters are gathered in borrowed room. A few large ones are read where they are.
    """
    stepped = stretch.without(others)
    if not stepped.has_many_pieces:
        yield chunks.pieces(parameters, stepped), stepped.views
        return
    runs = stretch.runs(without=others)

    def split(values: Tensor) -> list[Tensor]:
        return [values[run] for run in runs]

    with borrowed([stretch.numel], stretch.dtype, chunks.device) as room:
        yield split(chunks.gathered(parameters, stepped, room)), split


def _add(state: Tensor, change: Tensor, alpha: float, runs: Sequence[slice]) -> None:
    """Add ``alpha`` times ``change`` to ``state`` within ``runs``. A strided tensor's stretch may be large."""
    for where in ranges(change.numel(), change.device, stretch_size(change.device)):
        overlapping = [run for run in runs if run.start < where.stop and where.start < run.stop]
        within = [slice(max(run.start - where.start, 0), run.stop - where.start) for run in overlapping]
        if within:
            with Chunks(change.device) as chunks:
                chunk = chunks.changed(state, where)
                its_change = change[where]
                torch._foreach_add_([chunk[run] for run in within], [its_change[run] for run in within], alpha=alpha)


def _device_of(parameters: Mapping[str, Tensor]) -> torch.device:
    return next((p.device for p in parameters.values()), HOST)
