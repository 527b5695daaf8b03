"""How the replicas' compressed updates become one outer step. Below, a are the global parameters.

:class:`ReducedMean` is an all-reduce, whose traffic per rank does not grow with the number of ranks.
:class:`GatheredSum` serves codecs that drop most of an update, whose mean cannot be encoded a second time.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from typing import override

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.compression.generators import Key, encoding
from lightning_gossip.exchange.outer_state import OuterState
from lightning_gossip.exchange.rounds.buffers import Round
from lightning_gossip.replica.snapshots.chunks import HOST, Batch, Chunks, beside_training, empty_bytes
from lightning_gossip.replica.snapshots.flat import FlatLayout, is_finite
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.snapshots.segments import Segment
from lightning_gossip.transport import reduce_scatter
from lightning_gossip.transport.interface import Staged


class Aggregation(ABC):
    """The computations of a round before and after its transfer. All state is in the :class:`Round`."""

    keeps_residual: bool
    """Whether replicas keep what they have not sent, so that they still differ after a round."""

    @abstractmethod
    def encode(self, round_: Round, global_parameters: Mapping[str, Tensor], parameters: Mapping[str, Tensor]) -> None:
        """Write the payload of the pseudo-gradient, ``global_parameters - parameters``."""

    @abstractmethod
    def collective(self, round_: Round) -> tuple[Tensor, reduce_scatter.Combine | None]:
        """Return the buffer that receives the result, and the function that reduces payloads; None gathers them."""

    @abstractmethod
    def bytes_sent(self, round_: Round, rank: int) -> int:
        """Return the number of bytes that ``rank`` sends in the round."""

    @abstractmethod
    def outer_step(self, round_: Round, received: Tensor, state: OuterState, rank: int) -> None:
        """Make the outer step a → a', and leave the change of this replica for :meth:`Round.apply`.

        If a payload is not finite, nothing changes, and ``round_.nonfinite`` tells whether this replica is the cause.
        """


class ReducedMean(Aggregation):
    """Reduce-scatter and all-gather: each rank averages one section and encodes it again. θ_i moves by a' − θ_i(t).

    A replica narrower than float32 starts a round from a rounded to its own dtype, and its pseudo-gradient is measured
    from there. What that rounding drops stays in a for later rounds.
    """

    keeps_residual = False

    @override
    @torch.no_grad()
    @overlapped()
    def encode(self, round_: Round, global_parameters: Mapping[str, Tensor], parameters: Mapping[str, Tensor]) -> None:
        buffers, weight = round_.buffers, round_.weight
        kept = None if buffers.rounded is buffers.pseudo_gradient else buffers.pseudo_gradient.views
        for batch, sent in buffers.rounded.chunks(buffers.device, fills=True):
            with Chunks(buffers.device) as chunks:
                starts = chunks.read_all(global_parameters, batch)
                thetas = chunks.read_all(parameters, batch)
                changes = sent if kept is None else chunks.changed_all(kept, batch, reads=False)
                for start, theta, change, place in zip(starts, thetas, changes, sent, strict=True):
                    torch.sub(start.to(theta.dtype), theta, out=change)
                    if weight is not None:
                        torch.mul(change, weight, out=place)
                if kept is not None and weight is None:
                    torch._foreach_copy_(sent, changes)

    @override
    def collective(self, round_: Round) -> tuple[Tensor, MeanOver]:
        return round_.buffers.received, MeanOver(round_.buffers.layout, round_.buffers.device, round_.key)

    @override
    def bytes_sent(self, round_: Round, rank: int) -> int:
        layout = round_.buffers.layout
        return reduce_scatter.bytes_sent(layout.nbytes, len(round_.members), round_.members.index(rank), layout.unit)

    @override
    def outer_step(self, round_: Round, received: Tensor, state: OuterState, rank: int) -> None:
        layout = round_.buffers.layout
        ranks = len(round_.members)
        mean = received[: layout.nbytes]
        round_.finite = is_finite(mean, layout) if ranks == 1 else _is_finite_mean(layout, mean, ranks)
        round_.nonfinite = not round_.finite and not is_finite(round_.buffers.sent, layout)
        if round_.finite:
            round_.descend(mean, layout, state)


class GatheredSum(Aggregation):
    """All-gather with error feedback: with q_i = decode(encode(a − θ_i)) and Δ = Σ w_i q_i, θ_i moves by q_i + a' − a.

    So the residual a − θ_i − q_i stays in the replica's weights, and is part of its next update. SparseLoCo
    (arXiv:2508.15706) differs: it resets the replicas, and keeps the residual in a separate buffer that decays.

    The difference is taken to a itself, even for a replica narrower than float32. Otherwise an update that the
    replica's dtype rounds away would move a again in every round.
    """

    keeps_residual = True

    @override
    @torch.no_grad()
    @overlapped()
    def encode(self, round_: Round, global_parameters: Mapping[str, Tensor], parameters: Mapping[str, Tensor]) -> None:
        chunks = Chunks(round_.buffers.device)
        for batch, sent in round_.buffers.rounded.chunks(chunks.device, fills=True):
            _subtract(chunks.read_all(global_parameters, batch), chunks.read_all(parameters, batch), sent)

    @override
    def collective(self, round_: Round) -> tuple[Tensor, None]:
        return empty_bytes(len(round_.members) * round_.buffers.layout.nbytes, HOST), None

    @override
    def bytes_sent(self, round_: Round, rank: int) -> int:
        return (len(round_.members) - 1) * round_.buffers.layout.nbytes

    @override
    @torch.no_grad()
    @overlapped()
    def outer_step(self, round_: Round, received: Tensor, state: OuterState, rank: int) -> None:
        buffers = round_.buffers
        ranks = len(round_.members)
        own = round_.members.index(rank)
        gathered = list(received.chunk(ranks))
        gathered[own] = buffers.sent
        finite = [is_finite(each, buffers.layout) for each in gathered]
        round_.finite = all(finite)
        round_.nonfinite = not finite[own]
        if not round_.finite:
            return
        weights, moves = round_.weights or [1 / ranks] * ranks, buffers.pseudo_gradient.views
        for segment in buffers.layout.segments:
            payloads = [segment.of(each) for each in gathered]
            for batch, totals, add in segment.totals(buffers.device):
                for payload, weight in zip(payloads, weights, strict=True):
                    add(payload, -weight)
                self._move_global(round_, state, batch, totals)
                add(payloads[own], 1.0)
                with Chunks(buffers.device) as chunks:
                    torch._foreach_copy_(chunks.changed_all(moves, batch, reads=False), totals)

    def _move_global(self, round_: Round, state: OuterState, batch: Batch, totals: list[Tensor]) -> None:
        """Make the outer step on one chunk; ``totals`` hold −Δ before, and a' − a afterwards."""
        outer = state.step.at(round_.step)
        with Chunks(round_.buffers.device) as chunks:
            starts, velocities = state.changed(chunks, batch)
            if state.step.is_plain:
                torch._foreach_add_(starts, totals)
                return
            for (name, _), total, start, velocity in zip(batch, totals, starts, velocities, strict=True):
                if name in round_.averaged:
                    start.add_(total)
                else:
                    gradient = total.neg()
                    outer.descend(total.zero_(), start, velocity, gradient)


def aggregation_for(codec: Codec | None) -> Aggregation:
    """Return the aggregation that a codec needs."""
    return GatheredSum() if codec is not None and codec.error_feedback else ReducedMean()


class BackgroundStep(Staged):
    """Runs a round's aggregation in the helper thread of its transfer, while the replica trains.

    Args:
        round_: round in flight.
        state: outer state of this replica.
        rank: rank of this replica.

    Attributes:
        received, combine: see :meth:`Aggregation.collective`.
    """

    def __init__(self, round_: Round, state: OuterState, rank: int) -> None:
        self._round = round_
        self._state = state
        self._rank = rank
        self._aggregation = aggregation_for(round_.buffers.layout.codec)
        self.received, self.combine = self._aggregation.collective(round_)

    @override
    def ready(self) -> None:
        """Encode the payload, if that was left to this thread."""
        buffers = self._round.buffers
        if self._round.weight is not None:
            with beside_training(buffers.device), encoding(self._round.key):
                self._aggregation.encode(self._round, self._state.global_parameters, buffers.pseudo_gradient.views)

    @override
    def on_received(self, number: int, payload: Tensor) -> Tensor:
        """Make the outer step, now that the transfer is complete."""
        if self._round.remarks.mark:
            self._round.averaged = {*self._round.averaged, *self._round.frozen}
        with beside_training(self._round.buffers.device):
            self._aggregation.outer_step(self._round, self.received, self._state, self._rank)
        return payload


class MeanOver:
    """The :data:`~lightning_gossip.transport.reduce_scatter.Combine` that averages flat buffers.

    Args:
        layout: layout of the buffers, which are in host memory.
        device: device that decodes and encodes.
        key: seeds a random codec.
    """

    def __init__(self, layout: FlatLayout, device: torch.device = HOST, key: Key = ()) -> None:
        self._layout = layout
        self._device = device
        self._key = key

    def __call__(self, sections: Sequence[Tensor], begin: int, out: Tensor) -> None:
        """Write the mean of ``sections`` (1-D, uint8), which start at byte ``begin`` of their buffers, to ``out``."""
        for segment, first, last in _overlaps(self._layout, begin, begin + out.numel()):
            mean, *terms = (each[first - begin : last - begin].view(segment.payload_dtype) for each in (out, *sections))
            with encoding((*self._key, first)):
                segment.mean(terms, mean, self._device)


def _is_finite_mean(layout: FlatLayout, mean: Tensor, ranks: int) -> bool:
    """Return whether a mean (1-D, uint8) is finite, of which each of ``ranks`` ranks has computed one section."""
    for index in range(ranks):
        section = reduce_scatter.part_of(layout.nbytes, ranks, index, layout.unit)
        for segment, first, last in _overlaps(layout, section.start, section.stop):
            if not segment.is_finite_mean(mean[first:last].view(segment.payload_dtype)):
                return False
    return True


def _overlaps(layout: FlatLayout, begin: int, end: int) -> Iterator[tuple[Segment, int, int]]:
    """Yield the segments between two bytes of a buffer, each with the start and the end of its bytes in that range."""
    for segment in layout.segments:
        first = max(segment.start, begin)
        last = min(segment.start + segment.nbytes, end)
        if first < last:
            yield segment, first, last


def _subtract(minuends: list[Tensor], subtrahends: list[Tensor], out: list[Tensor]) -> None:
    for minuend, subtrahend, difference in zip(minuends, subtrahends, out, strict=True):
        torch.sub(minuend, subtrahend, out=difference)
