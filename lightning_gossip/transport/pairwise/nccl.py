"""Transport of snapshots between GPUs with NCCL.

NCCL has no headers, and does not notice that a partner has left or ended: the transfer would never end, and nothing can
cancel it alone. So partners first meet over a link, and only those that have begun the step start a transfer.
"""

import math
from collections.abc import Collection
from dataclasses import replace
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.traffic import OF_PROCESS
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.interface import Blame, BufferPool, Posted, Staged, Transferred, Transport
from lightning_gossip.transport.link_pool import Links
from lightning_gossip.transport.pairwise.channels import BUFFER_POLL_SECONDS
from lightning_gossip.transport.pairwise.link_transport import LinkTransport


class NcclTransport(Transport):
    """One ``batch_isend_irecv`` for each step, from device memory, on a process group that all ranks create.

    This class was written from NCCL's documentation and torch's source. Between ranks, it has run only on the mock GPU.

    Args:
        links: the links of this process, for the headers; closed with this object.
        idle_steps: see :class:`.LinkTransport`.
    """

    def __init__(
        self, links: Links, coordinator: Coordinator, device: torch.device, idle_steps: float = math.inf
    ) -> None:
        self.links = links
        self._headers = LinkTransport(links, coordinator, shared_memory=False, idle_steps=idle_steps)
        self._coordinator = coordinator
        # 0: payload to send; others: received
        self._buffers = BufferPool(lambda nbytes: torch.empty(nbytes, dtype=torch.uint8, device=device))
        # NCCL's watchdog would end the process without naming the partner, so it comes later than our timeout
        group = dist.new_group(backend="nccl", timeout=2 * coordinator.timeout, device_id=device)
        self._group = cast(dist.ProcessGroup, group)
        dist.barrier(group=self._group)  # NCCL requires a collective of all ranks as the first call on a group

    def send_buffer(self, nbytes: int, at_most: int) -> Tensor:
        """See :meth:`Transport.send_buffer`; no other rank reads this buffer."""
        self._buffers.resize(nbytes)
        return self._buffers[0]

    def post(
        self,
        header: Header,
        send_to: Collection[int],
        receive_from: Collection[int],
        staged: Staged | None = None,
    ) -> Posted:
        """See :meth:`Transport.post`. It waits until the partners have begun the step, and raises as ``wait`` does."""
        buffers = {partner: self._buffers[number] for number, partner in enumerate(receive_from, start=1)}
        present = self._meet(header, {*send_to, *receive_from})
        done = Transferred({k: buffers[k] for k in present if k in buffers}, [k for k in present if k in send_to])
        operations = []
        for partner in present:
            if partner in done.sent_to:
                operations.append(dist.P2POp(dist.isend, self._buffers[0], partner, self._group))
                OF_PROCESS.sent += header.nbytes
            if partner in done.received:
                operations.append(dist.P2POp(dist.irecv, done.received[partner], partner, self._group))
                OF_PROCESS.received += header.nbytes
        works = dist.batch_isend_irecv(operations) if operations else []
        return _PostedOnStream(works, done, Blame(self._coordinator, header.step), self._group)

    def _meet(self, header: Header, partners: Collection[int]) -> list[int]:
        """Compare ``header`` with those of ``partners``; return the partners that have not left, in ascending order."""
        self._headers.send_buffer(1, 1).zero_()
        posted = self._headers.post(replace(header, nbytes=1), partners, partners)
        present = sorted(posted.wait().received)
        posted.release()
        return present

    def reset(self, generation: int) -> None:
        """See :meth:`Transport.reset`."""
        self._headers.reset(generation)

    def close(self) -> None:
        """See :meth:`Transport.close`."""
        self._headers.close()
        self._group.abort()  # else destroying it would wait for all ranks, and hold back this one's error
        dist.destroy_process_group(self._group)


class _PostedOnStream(Posted):
    def __init__(self, works: list[dist.Work], transferred: Transferred, blame: Blame, group: Any) -> None:
        self._works = works
        self._transferred = transferred
        self._blame = blame
        self._group = group

    def wait(self) -> Transferred:
        coordinator, done = self._blame.coordinator, self._transferred
        try:
            if not coordinator.poll(self._is_complete, coordinator.deadline(), BUFFER_POLL_SECONDS):
                self._blame.explain(min({*done.received, *done.sent_to}), self._blame.silence())
        except BaseException:
            self._group.abort()  # else every later wait for the whole GPU would hang
            raise
        for work in self._works:
            work.wait()  # the stream orders the following operations, so nothing has to be released
        return done

    def _is_complete(self) -> bool | None:
        return all(work.is_completed() for work in self._works) or None
