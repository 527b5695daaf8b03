"""An exchange in flight: its snapshots, and the parameters into which they are mixed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.anchor import Anchor
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout, opened
from lightning_gossip.replica.snapshots.staging import StagedSnapshot
from lightning_gossip.transport.interface import Posted


@dataclass
class InFlight:
    """An exchange that was posted and is not applied yet.

    Attributes:
        step: step at which it was posted.
        parameters: exchanged parameters, by name.
        layout: layout of the snapshots.
        own: this rank's snapshot, 1-D, uint8. Snapshots are on the parameters' device or on the host.
        posted: running transfers; None if ``received`` belongs to this rank, as a copy or from a checkpoint.
        received: partners' snapshots in ascending rank, with the same shape as ``own``; None until they have arrived.
        partner: smallest rank of the partners, -1 for none; known after arrival.
        proposal: result of this rank's own outer step; None without outer steps. With outer steps, an exchange exists
            and is applied in every round, even without a partner.
        received_from: ranks of the snapshots in ``received``; empty if unknown (in old checkpoints).
        anchor: anchor of the snapshots (:mod:`~lightning_gossip.replica.snapshots.anchor`).
        staged: the copy of the snapshot to the host, which may also sum the differences; None without one.
    """

    step: int
    parameters: Mapping[str, Tensor]
    layout: FlatLayout
    own: Tensor
    posted: Posted | None
    received: list[Tensor] | None = None
    partner: int = -1
    proposal: FlatBuffer | None = None
    received_from: tuple[int, ...] = ()
    anchor: Anchor = field(default_factory=Anchor)
    staged: StagedSnapshot | None = None

    @property
    def device(self) -> torch.device:
        """Device of the parameters."""
        return next(iter(self.parameters.values())).device

    def open(self, snapshots: Iterable[Tensor]) -> list[FlatBuffer]:
        """Return the values in these snapshots of the exchange."""
        values = (opened(self.layout, snapshot, self.anchor.tensors, self.device) for snapshot in snapshots)
        return [FlatBuffer(self.layout.opened, storage) for storage in values]
