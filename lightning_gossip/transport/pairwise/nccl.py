"""Transport of snapshots between GPUs with NCCL."""

from __future__ import annotations

from collections.abc import Collection

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_gossip.transport.header import Header
from lightning_gossip.transport.interface import BufferPool, Posted, Staged, Transferred, Transport


class NcclTransport(Transport):
    """One ``batch_isend_irecv`` for each step, from device memory, on a separate process group.

    NCCL has no headers and does not raise in ``wait``: after a mismatch or the loss of a partner the stream hangs until
    NCCL's own watchdog ends it. This class was written from NCCL's documentation. It has run with one rank, which sent
    to itself (``benchmarks/gpu``), but never between two.

    Args:
        group: of all ranks, without any other communication.
        device: of this rank.
    """

    def __init__(self, group: dist.ProcessGroup, device: torch.device) -> None:
        self._group = group
        self._buffers = BufferPool(device)  # 0: payload to send; others: received
        dist.barrier(group=group)  # NCCL requires a collective of all ranks as the first call on a group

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
        """See :meth:`Transport.post`."""
        received = {partner: self._buffers[number] for number, partner in enumerate(receive_from, start=1)}
        operations = []
        for partner in sorted({*send_to, *receive_from}):
            if partner in send_to:
                operations.append(dist.P2POp(dist.isend, self._buffers[0], partner, self._group))
            if partner in received:
                operations.append(dist.P2POp(dist.irecv, received[partner], partner, self._group))
        return _PostedOnStream(dist.batch_isend_irecv(operations), Transferred(received, send_to))

    def rewind(self) -> None:
        """Do nothing: NCCL has no headers."""

    def reset(self, generation: int) -> None:
        """Do nothing: with NCCL, unequal numbers of batches are refused, so no partner is skipped."""

    def close(self) -> None:
        """See :meth:`Transport.close`."""
        dist.destroy_process_group(self._group)


class _PostedOnStream(Posted):
    def __init__(self, works: list[dist.Work], transferred: Transferred) -> None:
        self._works = works
        self._transferred = transferred

    def wait(self) -> Transferred:
        for work in self._works:
            work.wait()
        return self._transferred

    def release(self) -> None:
        """Do nothing: the stream orders the following operations."""
