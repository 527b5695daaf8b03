"""The argument ``replica_size``, and the ranks that it puts into one replica."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh

from lightning_gossip.arguments import check_integer

ReplicaSize = int | Literal["node"]


def check_replica_size(size: ReplicaSize) -> ReplicaSize:
    """Return ``size`` if it is ``"node"`` or a positive integer.

    Raises:
        ValueError: if it is not.
    """
    if size == "node":
        return size
    if isinstance(size, str):
        raise ValueError(f"`replica_size` must be 'node' or a number of ranks, got {size!r}")
    return check_integer("replica_size", size, low=1)


def ranks_per_replica(size: ReplicaSize, nodes: Sequence[int]) -> int:
    """Return the number of ranks that train one replica.

    Args:
        size: number of ranks, or ``"node"`` for all ranks of a node.
        nodes: number of the node of every rank, in the order of ranks.

    Raises:
        ValueError: if the ranks cannot be divided into several replicas of equal size.
    """
    world_size = len(nodes)
    if size == "node":
        counts = Counter(nodes)
        most, many = max((n, k) for k, n in counts.items())
        least, few = min((n, k) for k, n in counts.items())
        if most != least:
            raise ValueError(
                f"`replica_size='node'` needs the same number of ranks on every node, got {most} on node {many}"
                f" and {least} on node {few}"
            )
        size = most
    if world_size % size:
        raise ValueError(f"`replica_size` must divide the number of ranks, {world_size}, got {size}")
    if size == world_size > 1:
        raise ValueError(
            f"`replica_size` {size} makes one replica of all {world_size} ranks, which is plain DDP. Use"
            " `strategy='ddp'`, a smaller `replica_size`, or more nodes."
        )
    return size


@dataclass
class ReplicaGroup:
    """The ranks of this process's replica: neighbours in the order of ranks.

    Attributes:
        size: number of these ranks.
        index: the index of this rank in its replica; the rank 0 of a replica exchanges for it.
        group: process group of these ranks, with the backend of the default group.
        host_group: the same ranks on gloo, for decisions, which must not wait for a GPU.
        mesh: all ranks, with the dimensions ``"replica"`` and ``"member"``; None if ranks can be lost.
        uses_nccl: whether ``group`` does for tensors on a GPU.
        has_failed: whether a run has failed, so that the groups may be closed or amid a collective.
    """

    size: int
    index: int
    group: dist.ProcessGroup
    host_group: dist.ProcessGroup
    mesh: DeviceMesh | None = None
    uses_nccl: bool = False
    has_failed: bool = False

    def decide(self, decision: bool) -> bool:
        """Return the first rank's ``decision``; a collective of these ranks."""
        return bool(self.broadcast_bytes([decision])[0])

    def broadcast_bytes(self, values: list[int]) -> list[int]:
        """Return the first rank's ``values``, which are bytes; a collective of these ranks."""
        told = torch.tensor(values, dtype=torch.uint8, device="cpu")
        dist.broadcast(told, group=self.host_group, group_src=0)
        return told.tolist()

    @property
    def is_first(self) -> bool:
        """Whether this rank exchanges for its replica."""
        return self.index == 0
