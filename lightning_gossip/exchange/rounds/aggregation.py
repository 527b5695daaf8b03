"""How the replicas' compressed updates become one outer step. Below, a are the global parameters.

:class:`ReducedMean` is an all-reduce, whose traffic per rank does not grow with the number of ranks.
:class:`GatheredSum` serves codecs that drop most of an update, whose mean cannot be encoded a second time.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, override

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.compression.generators import Key, encoding
from lightning_gossip.exchange.rounds.buffers import Round
from lightning_gossip.exchange.rounds.state import RoundState, cast_like, subtract_into
from lightning_gossip.host.phases import phase
from lightning_gossip.replica.snapshots.chunks import HOST, Batch, Chunks, beside_training, empty_bytes
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout, is_finite
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.rules.outer import keeps_residual
from lightning_gossip.transport import reduce_scatter
from lightning_gossip.transport.interface import Staged


class Aggregation(ABC):
    """The computations of a round before and after its transfer. All state is in the :class:`Round`."""

    @abstractmethod
    def encode(self, round_: Round, global_parameters: Mapping[str, Tensor], parameters: Mapping[str, Tensor]) -> None:
        """Write the payload of the pseudo-gradient, ``global_parameters - parameters``."""

    @abstractmethod
    def collective(self, round_: Round) -> tuple[Tensor, reduce_scatter.Combine | None]:
        """Return the buffer that receives the result, and the function that reduces payloads; None gathers them."""

    @abstractmethod
    def outer_step(self, round_: Round, received: Tensor, state: RoundState, rank: int) -> None:
        """Make the outer step a → a', and leave the change of this replica for :meth:`Round.apply`.

        If a payload is not finite, nothing changes, and ``round_.nonfinite`` tells whether this replica is the cause.
        """


class ReducedMean(Aggregation):
    """Reduce-scatter and all-gather: each rank averages one section and encodes it again. θ_i moves by a' − θ_i(t).

    A replica narrower than float32 starts a round from a rounded to its own dtype, and its pseudo-gradient is measured
    from there. What that rounding drops stays in a for later rounds.
    """

    @override
    @torch.no_grad()
    @overlapped()
    def encode(self, round_: Round, global_parameters: Mapping[str, Tensor], parameters: Mapping[str, Tensor]) -> None:
        buffers, weight = round_.buffers, round_.weight
        is_only_sent = weight is None and (round_.is_blocking or buffers.rounded is buffers.pseudo_gradient)
        kept = None if is_only_sent else buffers.pseudo_gradient.views
        for batch, sent in buffers.rounded.chunks(buffers.device, fills=True):
            with Chunks(buffers.device) as chunks:
                thetas = chunks.read_all(parameters, batch)
                starts = cast_like(chunks.read_all(global_parameters, batch), thetas)
                changes = sent if kept is None else chunks.changed_all(kept, batch, reads=False)
                subtract_into(changes, starts, thetas)
                if kept is not None:
                    torch._foreach_copy_(sent, changes if weight is None else torch._foreach_mul(changes, weight))

    @override
    def collective(self, round_: Round) -> tuple[Tensor, MeanOver]:
        return round_.buffers.received, MeanOver(round_.buffers.layout, round_.buffers.device, round_.key)

    @override
    def outer_step(self, round_: Round, received: Tensor, state: RoundState, rank: int) -> None:
        buffers = round_.buffers
        layout = buffers.layout
        mean = received[: layout.nbytes]
        is_marked = round_.sections > 1 and mean.is_cpu
        round_.finite = _is_finite_mean(layout, mean, round_.sections) if is_marked else is_finite(mean, layout)
        round_.nonfinite = not round_.finite and not is_finite(buffers.sent, layout)
        if round_.finite:
            round_.descend(FlatBuffer(layout, mean) if buffers.upload is None else buffers.rounded, state)


class GatheredSum(Aggregation):
    """All-gather with error feedback: with q_i = decode(encode(a − θ_i)) and Δ = Σ w_i q_i, θ_i moves by q_i + a' − a.

    So the residual a − θ_i − q_i stays in the replica's weights, and is part of its next update. SparseLoCo
    (arXiv:2508.15706) differs: it resets the replicas, and keeps the residual in a separate buffer that decays.

    The difference is taken to a itself, even for a replica narrower than float32. Otherwise an update that the
    replica's dtype rounds away would move a again in every round.
    """

    @override
    @torch.no_grad()
    @overlapped()
    def encode(self, round_: Round, global_parameters: Mapping[str, Tensor], parameters: Mapping[str, Tensor]) -> None:
        chunks = Chunks(round_.buffers.device)
        for batch, sent in round_.buffers.rounded.chunks(chunks.device, fills=True):
            subtract_into(sent, chunks.read_all(global_parameters, batch), chunks.read_all(parameters, batch))

    @override
    def collective(self, round_: Round) -> tuple[Tensor, None]:
        return empty_bytes(len(round_.members) * round_.buffers.layout.nbytes, HOST), None

    @override
    @torch.no_grad()
    @overlapped()
    def outer_step(self, round_: Round, received: Tensor, state: RoundState, rank: int) -> None:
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

    def _move_global(self, round_: Round, state: RoundState, batch: Batch, totals: list[Tensor]) -> None:
        """Make the outer step on one chunk; ``totals`` hold −Δ before, and a' − a afterwards."""
        with Chunks(round_.buffers.device) as chunks:
            if state.step.is_plain:
                torch._foreach_add_(chunks.changed_all(state.global_parameters, batch), totals)
                return
            gradients = torch._foreach_neg(totals)
            torch._foreach_zero_(totals)
            state.descend(round_.step, round_.averaged, chunks, batch, gradients, totals)


def aggregation_for(codec: Codec | None) -> Aggregation:
    """Return the aggregation that a codec needs."""
    return GatheredSum() if keeps_residual(codec) else ReducedMean()


class BackgroundStep(Staged):
    """Runs a round's aggregation in the helper thread of its transfer, while the replica trains.

    Args:
        round_: round in flight.
        state: outer state of this replica.
        rank: rank of this replica.

    Attributes:
        received, combine: see :meth:`Aggregation.collective`.
    """

    def __init__(self, round_: Round, state: RoundState, rank: int) -> None:
        self._round = round_
        self._buffers = round_.buffers
        self._state = state
        self._rank = rank
        self._aggregation = aggregation_for(round_.buffers.layout.codec)
        self.received, combine = self._aggregation.collective(round_)
        self.combine = None if combine is None else partial(_beside_training, self._buffers.device, combine)

    @override
    def prepare(self) -> None:
        """Encode the payload, if that was left to this thread."""
        round_ = self._round
        buffers = self._buffers
        if round_.weight is not None:
            with phase("snapshot"), beside_training(buffers.device, after=round_.stream), encoding(round_.key):
                self._aggregation.encode(round_, self._state.global_parameters, buffers.pseudo_gradient.views)
                buffers.start_download()

    @override
    def ready(self, end: int | None = None) -> None:
        if self._buffers.download is not None:
            self._buffers.download.wait(end)

    @override
    def on_piece(self, number: int, payload: Tensor, where: slice) -> None:
        """Copy a piece of the mean to a GPU with room, in place of the payload."""
        if self._buffers.upload is not None and where.start < where.stop:
            self._buffers.upload.copy(self._buffers.rounded.storage, payload, where)

    @override
    def on_received(self, number: int, payload: Tensor) -> Tensor:
        """Make the outer step, now that the transfer is complete."""
        upload = self._buffers.upload
        self._round.note_remarks()
        with phase("outer_step"), beside_training(self._buffers.device) if upload is None else upload.working():
            self._aggregation.outer_step(self._round, self.received, self._state, self._rank)
        if upload is not None:
            upload.wait()
        return payload

    def run_alone(self) -> None:
        """Make the round of a replica that has no other members, in this thread."""
        self.prepare()
        self.ready()
        result = self.received[: len(self._buffers.sent)].copy_(self._buffers.sent)
        if self.combine is not None:
            self.on_piece(1, result, slice(0, len(result)))
        self.on_received(1, result)


def _beside_training(device: torch.device, combine: reduce_scatter.Combine, *arguments: Any) -> None:
    with beside_training(device):
        combine(*arguments)


class MeanOver:
    """The :data:`~lightning_gossip.transport.reduce_scatter.Combine` that averages flat buffers.

    Args:
        layout: layout of the buffers.
        device: device that decodes and encodes.
        key: seeds a random codec.
    """

    def __init__(self, layout: FlatLayout, device: torch.device = HOST, key: Key = ()) -> None:
        self._layout = layout
        self._device = device
        self._key = key

    def __call__(self, sections: Sequence[Tensor], ranks: Sequence[int], begin: int, out: Tensor) -> None:
        """Write the mean of ``sections`` (1-D, uint8) to ``out``.

        Args:
            ranks: of how many ranks each section is the mean.
            begin: the byte of their buffers at which they start.
        """
        common = math.gcd(*ranks)
        weights = [count // common for count in ranks]
        # a rank may have encoded the same bytes of its node's mean, and needs other random numbers now
        key = self._key if max(ranks) == 1 else (*self._key, sum(ranks))
        for segment, part in self._layout.overlapping(begin, begin + out.numel()):
            within = slice(part.start - begin, part.stop - begin)
            mean, *terms = (each[within].view(segment.payload_dtype) for each in (out, *sections))
            with encoding((*key, part.start)):
                segment.mean(terms, weights, mean, self._device)


def _is_finite_mean(layout: FlatLayout, mean: Tensor, sections: int) -> bool:
    """Return whether a mean (1-D, uint8) is finite, which was computed in this number of sections."""
    for index in range(sections):
        section = reduce_scatter.part_of(layout.nbytes, sections, index, layout.unit)
        for segment, part in layout.overlapping(section.start, section.stop):
            if not segment.is_finite_mean(mean[part].view(segment.payload_dtype)):
                return False
    return True
