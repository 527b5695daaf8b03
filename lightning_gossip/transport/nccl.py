"""Transfers between GPUs with NCCL, for gossip's snapshots and for blocking rounds.

NCCL has no headers, and does not notice that a partner has left or ended: the transfer would never end, and nothing can
cancel it alone. So ranks first meet over links, and only those that have begun the step start a transfer.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import cast, override

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.traffic import OF_PROCESS
from lightning_gossip.transport.interface import Blame
from lightning_gossip.transport.medium import Medium, Transfer

_POLL_SECONDS = 0.0002
"""Longest pause between two looks at a transfer. The GPU may idle meanwhile."""


class NcclGroup:
    """A process group of all ranks, which all of them create at the same time. Only the training thread uses it."""

    def __init__(self, coordinator: Coordinator, device: torch.device) -> None:
        self.coordinator = coordinator
        self.device = device
        # NCCL's watchdog would end the process without naming the partner, so it comes later than our timeout
        group = dist.new_group(backend="nccl", timeout=2 * coordinator.timeout, device_id=device)
        self._group = cast(dist.ProcessGroup, group)
        dist.barrier(group=self._group)  # NCCL requires a collective of all ranks as the first call on a group

    def start(self, transfers: Iterable[Transfer]) -> list[dist.Work]:
        """Start transfers after the current stream's work. One call each could deadlock."""
        operations = []
        for transfer in sorted(transfers, key=attrgetter("partner")):
            if len(transfer.outgoing):
                operations.append(dist.P2POp(dist.isend, transfer.outgoing, transfer.partner, self._group))
            if len(transfer.incoming):
                operations.append(dist.P2POp(dist.irecv, transfer.incoming, transfer.partner, self._group))
            OF_PROCESS.add(len(transfer.outgoing), len(transfer.incoming))
        return dist.batch_isend_irecv(operations) if operations else []

    def wait(self, works: list[dist.Work], blame: Blame, partner: int) -> None:
        """Wait for the transfers of :meth:`start`, and let the current stream follow them.

        Raises:
            PartnerLost: if they do not end within the timeout; it names ``partner``.
            RunStopped: if some rank stopped.
        """

        def are_complete() -> bool | None:
            return all(work.is_completed() for work in works) or None

        try:
            if not self.coordinator.poll(are_complete, self.coordinator.deadline(), _POLL_SECONDS):
                blame.explain(partner, blame.silence())
        except BaseException:
            self._group.abort()  # else every later wait for the whole GPU would hang
            raise
        for work in works:
            work.wait()

    def close(self) -> None:
        """Cancel the transfers, and destroy the group."""
        self._group.abort()  # else destroying it would wait for all ranks, and hold back this one's error
        dist.destroy_process_group(self._group)


@dataclass(frozen=True)
class NcclMedium(Medium):
    """The bytes of an all-reduce between the GPUs themselves, once its members have met over links.

    NCCL's own all-reduce would sum in the payload's dtype and in its own order. This way the backend changes no result,
    and codecs work too. A swap raises as :meth:`NcclGroup.wait` does.
    """

    group: NcclGroup
    blame: Blame

    @override
    def buffer(self, nbytes: int) -> Tensor:
        return torch.empty(nbytes, dtype=torch.uint8, device=self.group.device)

    @override
    def swap(self, transfers: Sequence[Transfer]) -> None:
        if transfers:
            self.group.wait(self.group.start(transfers), self.blame, transfers[0].partner)
