"""Transport of snapshots between GPUs with NCCL (:mod:`~lightning_gossip.transport.nccl`)."""

import math
from collections.abc import Collection
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.transport.header import Header
from lightning_gossip.transport.interface import Blame, BufferPool, Posted, Staged, Transferred, Transport
from lightning_gossip.transport.link_pool import Links
from lightning_gossip.transport.medium import Transfer
from lightning_gossip.transport.nccl import NcclGroup
from lightning_gossip.transport.pairwise.link_transport import LinkTransport


class NcclTransport(Transport):
    """One ``batch_isend_irecv`` for each step, from device memory, on a process group that all ranks create.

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
        self._group = NcclGroup(coordinator, device)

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
        own = self._buffers[0]
        nothing = own[:0]
        transfers = [Transfer(k, own if k in send_to else nothing, buffers.get(k, nothing)) for k in present]
        works = self._group.start(transfers)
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
        self._group.close()


class _PostedOnStream(Posted):
    def __init__(self, works: list[dist.Work], transferred: Transferred, blame: Blame, group: NcclGroup) -> None:
        self._works = works
        self._transferred = transferred
        self._blame = blame
        self._group = group

    def wait(self) -> Transferred:
        done = self._transferred
        self._group.wait(self._works, self._blame, min({*done.received, *done.sent_to}, default=-1))
        return done  # the stream orders the following operations, so nothing has to be released
