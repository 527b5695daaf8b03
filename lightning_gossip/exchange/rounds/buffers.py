"""Buffers of a round of LocalSGD and DiLoCo: the pseudo-gradient, its rounded copy, and the mean."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.arguments import WIRE_DTYPES
from lightning_gossip.exchange.outer_state import OuterState
from lightning_gossip.replica.snapshots import blocks
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout, Segment, empty_bytes
from lightning_gossip.replica.snapshots.flat_mixing import is_finite
from lightning_gossip.replica.snapshots.staging import Staging
from lightning_gossip.replica.tensors import wide
from lightning_gossip.rules import mixing
from lightning_gossip.rules.mixing import CHUNK
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.transport.all_reduce import Reduction
from lightning_gossip.transport.interface import Staged
from lightning_gossip.transport.reduce_scatter import buffer_bytes, part_of


class RoundBuffers:
    """Buffers for one part of the model: this replica's pseudo-gradient, the copy that is sent, and received data.

    Args:
        layout: layout of the sent data.
        world_size: maximum number of replicas.
        device: device of the parameters.
        staging: copies between device and host, if sent data is in host memory and the parameters are not.
    """

    def __init__(self, layout: FlatLayout, world_size: int, device: torch.device, staging: Staging | None) -> None:
        self.layout = layout
        self.pseudo_gradient = FlatBuffer.empty(layout.unrounded, device)
        self.rounded = FlatBuffer.empty(layout, device) if layout.narrows else self.pseudo_gradient
        self._staging = staging
        self.sent = self.rounded.storage
        nbytes = buffer_bytes(layout.nbytes, world_size, layout.unit)
        if staging is None:
            self.received = empty_bytes(nbytes, device)
        else:
            pinned = device.type != "cpu"
            self.sent = torch.empty(layout.nbytes, dtype=torch.uint8, pin_memory=pinned)
            self.received = torch.empty(nbytes, dtype=torch.uint8, pin_memory=pinned)

    @torch.no_grad()
    def fill(self, global_parameters: Mapping[str, Tensor], parameters: Mapping[str, Tensor]) -> Staged | None:
        """Write the pseudo-gradient, ``global_parameters - parameters``, and start to copy it to the send buffer.

        Returns:
            The copy that runs during training; None if the data is in the send buffer already.
        """
        if self._staging is not None:
            self._staging.before_packing()
        for name, pseudo_gradient in self.pseudo_gradient.views.items():
            torch.sub(global_parameters[name], parameters[name].detach(), out=pseudo_gradient)
        if self.rounded is not self.pseudo_gradient:
            self.rounded.pack(self.pseudo_gradient.views)
        return None if self._staging is None else self._staging.stage(self.rounded.storage, self.sent)


@dataclass
class Round:
    """A round of one part of the model that was posted and is not applied yet.

    Attributes:
        step: step at which it was posted.
        part: index of the part of the model.
        parameters: parameters of that part, by name.
        buffers: buffers of the round. After the outer step, ``pseudo_gradient`` contains the change to apply to this
            replica.
        members: ranks that take part. After a resume, only their number is correct.
        reduction: running all-reduce; None once it is complete.
        made: whether the outer step is made.
        finite: whether the mean is finite. If not, there is no outer step.
        nonfinite: whether this replica's own pseudo-gradient is the reason for that.
        averaged: names of parameters that start the next round from their mean, without an outer step.
    """

    step: int
    part: int
    parameters: Mapping[str, Tensor]
    buffers: RoundBuffers
    members: tuple[int, ...]
    reduction: Reduction | None = None
    made: bool = False
    finite: bool = True
    nonfinite: bool = False
    averaged: Collection[str] = ()

    @torch.no_grad()
    def make_step(self, mean: Tensor, state: OuterState) -> None:
        """Make the outer step a → a' with the mean, and replace the pseudo-gradient a − θ(t) by the change a' − θ(t).

        If the mean is not finite, nothing changes, and ``nonfinite`` tells whether this replica is the cause.

        Args:
            mean: 1-D, uint8, on the parameters' device; overwritten.
            state: outer state of this replica.
        """
        alone, layout = len(self.members) == 1, self.buffers.layout
        self.finite = (
            is_finite(mean, layout) if alone else marked_finite(layout, self.buffers.received, len(self.members))
        )
        self.nonfinite = not self.finite and not is_finite(self.buffers.rounded.storage, layout)
        if self.finite:
            self._descend(mean, layout, state)
        self.made = True

    def _descend(self, mean: Tensor, layout: FlatLayout, state: OuterState) -> None:
        outer, moves = state.step.at(self.step), self.buffers.pseudo_gradient.views
        for name, where, gradient in FlatBuffer(layout, mean).pieces():
            rule, velocity = (OuterStep(), None) if name in self.averaged else (outer, state.velocities.get(name))
            move, start = (x.view(-1)[where] for x in (moves[name], state.global_parameters[name]))
            rule.descend(move, start, None if velocity is None else velocity.view(-1)[where], gradient.to(start.dtype))

    def pass_over(self) -> None:
        """Set the change of this replica to zero.

        Called after the replica returned to the global parameters, which include this round's outer step.
        """
        self.buffers.pseudo_gradient.storage.zero_()
        self.nonfinite = False

    def state_dict(self) -> dict[str, Any]:
        """Return the state that another process needs to apply this round; call it after the outer step is made."""
        return {
            "step": self.step,
            "part": self.part,
            "names": list(self.parameters),
            "layout": self.buffers.layout.fingerprint,
            "move": self.buffers.pseudo_gradient.storage.clone(),
            "ranks": len(self.members),
            "finite": self.finite,
            "sick": self.nonfinite,
        }

    @classmethod
    @torch.no_grad()
    def from_state(
        cls, saved: Mapping[str, Any], parameters: Mapping[str, Tensor], buffers: RoundBuffers, state: OuterState
    ) -> Round:
        """Create a round from a state that :meth:`state_dict` returned.

        Args:
            saved: result of :meth:`state_dict`, also from version 0.2, which saved the pseudo-gradient and the mean,
                and made the outer step later.
            parameters: parameters of that part, by name.
            buffers: buffers for the round.
            state: outer state of this replica, from the same checkpoint.

        Raises:
            ValueError: if the state does not fit this model.
        """
        # the run may continue with another `wire_dtype` than that of this round
        layouts = (FlatLayout(parameters, wire_dtype) for wire_dtype in (None, *WIRE_DTYPES.values()))
        layout = next((each for each in layouts if each.fingerprint == saved["layout"]), None)
        if layout is None:
            raise ValueError(
                "the checkpoint was saved while a round was in flight, with another parameter layout than this model's."
                " Resume with the same `precision` and parameter shapes."
            )
        members = tuple(range(int(saved["ranks"])))
        finite, nonfinite = bool(saved["finite"]), bool(saved["sick"])
        round_ = cls(
            int(saved["step"]), int(saved["part"]), parameters, buffers, members, None, True, finite, nonfinite
        )
        buffers.pseudo_gradient.storage.copy_(saved["move"] if "move" in saved else saved["drift"])
        if "mean" in saved and finite:
            mean = saved["mean"].to(buffers.pseudo_gradient.storage.device, copy=True)
            round_._descend(mean, layout, state)
        return round_


class BackgroundStep(Staged):
    """Makes the outer step of a round in the helper thread that receives the mean, during training.

    Args:
        round_: round in flight, with buffers in host memory.
        state: outer state of this replica.
    """

    def __init__(self, round_: Round, state: OuterState) -> None:
        self._round, self._state = round_, state

    def ready(self) -> None:
        """Do nothing: the sent data is on the host already."""

    def copy_to_device(self, number: int, payload: Tensor) -> Tensor:
        """See :meth:`Staged.copy_to_device`."""
        self._round.make_step(payload, self._state)
        return payload


def stretches(layout: FlatLayout, begin: int, end: int) -> Iterator[tuple[Segment, int, int]]:
    """Yield the segments between two bytes of a buffer, each with its first and last byte in that range."""
    for segment in layout.segments:
        first, last = max(segment.start, begin), min(segment.start + segment.nbytes, end)
        if first < last:
            yield segment, first, last


class MeanOver:
    """Writes the mean of a section of several buffers, summed in their order, in float32 or wider.

    If the mean is not finite, its first element is set to NaN. The check is made while the section is in the cache, and
    receivers only need to look at that element.

    Args:
        layout: layout of the buffers.
    """

    def __init__(self, layout: FlatLayout) -> None:
        self._layout = layout

    def __call__(self, pieces: Sequence[Tensor], begin: int, out: Tensor) -> None:
        """Write the mean of ``pieces`` to ``out``.

        Args:
            pieces: the section of each buffer (1-D, uint8).
            begin: first byte of the section in the whole buffer.
            out: output, 1-D, uint8.
        """
        for segment, first, last in stretches(self._layout, begin, begin + out.numel()):
            if segment.blocks:
                of_blocks, *terms = (x[first - begin : last - begin] for x in (out, *pieces))
                if not blocks.mean(terms, of_blocks, segment.wire_dtype, wide(segment.dtype)):
                    blocks.scales(of_blocks, segment.wire_dtype)[0, 0] = float("nan")
                continue
            width, finite = wide(segment.dtype), True
            numbers = [x[first - begin : last - begin].view(segment.wire_dtype) for x in (out, *pieces)]
            chunk = CHUNK if out.device.type == "cpu" else numbers[0].numel()
            for target, *terms in zip(*[x.split(chunk) for x in numbers], strict=True):
                total = target.copy_(terms[0]) if target.dtype == width else terms[0].to(width)
                for term in terms[1:]:
                    total += term
                target.copy_(total.div_(len(terms)))
                finite = finite and mixing.is_finite(total)
            if not finite:
                numbers[0][0] = float("nan")


def marked_finite(layout: FlatLayout, mean: Tensor, ranks: int) -> bool:
    """Whether all ``ranks`` sections of a mean (1-D, uint8) are finite, by the elements marked by :class:`MeanOver`."""
    for index in range(ranks):
        part = part_of(layout.nbytes, ranks, index, layout.unit)
        for segment, first, last in stretches(layout, part.start, part.stop):
            if not mixing.is_finite(segment.marks(mean[first:last])[:1]):
                return False
    return True
