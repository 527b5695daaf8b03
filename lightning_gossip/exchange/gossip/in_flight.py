"""An exchange in flight: its snapshots, and the parameters into which they are mixed."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from lightning_gossip.exchange.gossip.outer import Proposal
from lightning_gossip.replica.snapshots.anchor import Anchor
from lightning_gossip.replica.snapshots.chunks import HOST, stretch_size
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout, is_finite
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.snapshots.segments import Scratch
from lightning_gossip.replica.snapshots.staging import StagedSnapshot
from lightning_gossip.rules import mixing
from lightning_gossip.rules.moves import Move
from lightning_gossip.transport.interface import Posted


@dataclass(kw_only=True)
class InFlight:
    """An exchange that was posted and is not applied yet.

    Attributes:
        step: step at which it was posted.
        parameters: exchanged parameters, by name.
        layout: layout of the snapshots.
        own: this rank's snapshot, 1-D, uint8. Snapshots are on the parameters' device or on the host.
        posted: running transfers; None if ``received`` belongs to this rank, as a copy or from a checkpoint.
        received: partners' snapshots in ascending rank, with the same shape as ``own``; none until they have arrived.
        partner: smallest rank of the partners, -1 for none; known after arrival.
        proposal: this rank's own outer step, until it is applied; None without outer steps. With outer steps, an
            exchange exists and is applied in every round, even without a partner.
        received_from: ranks of the snapshots in ``received``.
        partner_step: the latest step of the partners' snapshots, if ranks have their own step counters.
        anchor: the weights from which the snapshots encode differences (:mod:`~.snapshots.anchor`).
        staged: the copy of the snapshot to the host, which may also sum and check the differences; None without one.
        has_arrived: whether the transfers in ``posted`` have ended.
        drawn: the partners that the topology has drawn.
    """

    step: int
    parameters: Mapping[str, Tensor]
    layout: FlatLayout
    own: Tensor
    posted: Posted | None = None
    received: list[Tensor] = field(default_factory=list)
    partner: int = -1
    proposal: Proposal | None = None
    received_from: tuple[int, ...] = ()
    partner_step: int = 0
    anchor: Anchor = field(default_factory=Anchor)
    staged: StagedSnapshot | None = None
    has_arrived: bool = False
    drawn: frozenset[int] = frozenset()

    @property
    def device(self) -> torch.device:
        """Device of the parameters."""
        return next(iter(self.parameters.values())).device

    def open(self, snapshots: Iterable[Tensor]) -> list[FlatBuffer]:
        """Return the decoded values of ``snapshots``, which belong to this exchange."""
        return [FlatBuffer(self.layout, snapshot).opened(self.anchor.tensors, self.device) for snapshot in snapshots]

    def is_finite(self, snapshot: Tensor) -> bool:
        """Whether all values of a snapshot of this exchange are finite."""
        return is_finite(snapshot, self.layout, self.device)

    @torch.no_grad()
    def mix(
        self, received: Sequence[Tensor], alpha: float, scratch: Scratch, move: Move, absorb: mixing.Absorb | None
    ) -> bool:
        """Mix ``received`` into the parameters. If a difference is not finite, mix nothing in and return False."""
        summed = None if self.staged is None else self.staged.differences(len(received))
        if summed is not None:
            self._subtract(summed, alpha, move, absorb)
            return True  # the GPU has summed and checked
        # Scales show it without decoding, and a GPU should be waited for once. Only the CPU gains by checking chunks.
        checks_first = bool(self.layout.encoded) or self.device != HOST
        is_checked = self.staged is not None and self.staged.has_checked(len(received))
        if checks_first and not (is_checked or all(map(self.is_finite, (self.own, *received)))):
            return False
        with overlapped():  # what `move` has changed on the host must be there before it is read again
            is_mixed = mixing.subtract_differences(self._chunks(received, scratch), alpha, move, absorb, checks_first)
        if not is_mixed:
            mixing.roll_back(self._chunks(received, scratch), alpha, move, absorb)
        return is_mixed

    @overlapped()
    def _subtract(self, summed: FlatBuffer, alpha: float, move: Move, absorb: mixing.Absorb | None) -> None:
        """Subtract ``alpha`` times the differences that a GPU has summed, all at once."""
        views = summed.views
        places = [(name, slice(0, view.numel())) for name, view in views.items()]
        theta = [self.parameters[name] for name in views]
        move.subtract(places, theta, list(views.values()), alpha=alpha)
        if absorb is not None:
            for segment, differences in zip(self.layout.segments, summed.segments, strict=True):
                for stretch in segment.stretches(differences.device):
                    absorb(stretch, differences[stretch.where], -alpha)

    def _chunks(self, received: Sequence[Tensor], scratch: Scratch) -> Iterator[mixing.Chunk]:
        for segment in self.layout.segments:
            own, *theirs = map(segment.of, (self.own, *received))
            yield from segment.chunks_to_mix(self.parameters, own, theirs, scratch)


def new_scratch(dtype: torch.dtype, device: torch.device) -> Tensor:
    """Return a buffer of a fixed size for :meth:`InFlight.mix`."""
    size = mixing.CHUNK if device == HOST else stretch_size(device)
    return torch.empty(size, dtype=dtype, device=device)
