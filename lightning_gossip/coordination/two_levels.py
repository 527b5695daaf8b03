"""Collectives of ranks on several nodes, in which the traffic between the nodes does not grow with their ranks.

A tensor is cut into *lanes*, as many as the smallest node has ranks. On each node, one rank *holds* each lane, and only
the holders of a lane talk to each other. Each of them owns one *part* of it. A mean takes four steps:

1. Every rank sends each lane to its holder on the same node, which averages it.
2. The holder sends each part of the node's mean to the part's owner, which averages the nodes.
3. The owner sends the result to the other holders of the lane.
4. Every holder sends its lane to the ranks of its node.

So 2 (k − 1) / k copies leave each of k nodes, as in a ring of k ranks. One rank computes each element, so all get the
same bits. Each step is an all-to-all of the whole group, and needs no further groups that a lost rank would break.
"""

from collections.abc import Callable, Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_gossip.coordination.traffic import OF_PROCESS

Average = Callable[[Tensor, Sequence[float]], Tensor]
"""Returns the mean of some rows, given their weights, which have the sum 1. It may have a wider dtype."""


class TwoLevels:
    """One rank's view of a group on several nodes. All methods are collectives of 1-D tensors.

    Args:
        nodes: the node of each rank of ``group``.

    Attributes:
        parts: the number of parts in all lanes.
    """

    def __init__(self, group: dist.ProcessGroup, nodes: Sequence[int]) -> None:
        self._group = group
        self._nodes = nodes
        rank = group.rank()
        ranks_of = {node: [other for other, there in enumerate(nodes) if there == node] for node in set(nodes)}
        own_node = ranks_of[nodes[rank]]
        self._lanes = [sorted(holders) for holders in zip(*ranks_of.values(), strict=False)]
        self._holders = own_node[: len(self._lanes)]
        # both are empty on a rank that holds no lane
        self._lane = next((lane for lane in self._lanes if rank in lane), [])
        self._served = own_node if self._lane else []
        self.parts = len(self._lanes) * len(ranks_of)

    def mean(self, flat: Tensor, weights: Sequence[float], average: Average) -> Tensor:
        """Return the mean over ranks, in the dtype of ``flat``.

        Args:
            flat: this rank's values. If ``average`` takes them in blocks, each of the :attr:`parts` must be whole ones.
            weights: those of all ranks.
            average: computes the mean of a node, and that of the nodes.
        """
        padded = _padded(flat, self.parts)
        lane_size = len(padded) // len(self._lanes)
        part = flat.new_empty(len(padded) // self.parts)
        rows = self._swap(_cut(padded, self._holders), self._served, lane_size, flat)
        if self._lane:
            of_node = average(rows, _shares([weights[rank] for rank in self._served]))
            rows = self._swap(_cut(of_node, self._lane), self._lane, len(part), of_node)
            part.copy_(average(rows, _shares([self._weight_of_node(rank, weights) for rank in self._lane])))
        else:
            self._swap({}, [], 0, flat)
        lane = self._swap(dict.fromkeys(self._lane, part), self._lane, len(part), flat).view(-1)
        return self._share(lane, lane_size).view(-1)[: len(flat)]

    def broadcast_(self, flat: Tensor, source: int) -> None:
        """Replace ``flat`` by that of the rank ``source``. One copy leaves its node, and one enters each other node."""
        rank = self._group.rank()
        remote = {other for other, node in enumerate(self._nodes) if node != self._nodes[source]}
        lanes = _padded(flat, self.parts - len(self._lanes)).view(len(self._lanes), -1)
        portions: dict[int, Tensor] = {}  # a whole lane on the source's node, and elsewhere a part of it
        for lane, holders in zip(lanes, self._lanes, strict=True):
            portions |= dict.fromkeys(holders, lane) | _cut(lane, [other for other in holders if other in remote])
        size = len(portions[rank]) if self._lane else 0
        own = self._swap(portions if rank == source else {}, [source] if self._lane else [], size, flat).view(-1)
        peers = [other for other in self._lane if other in remote and rank in remote]
        parts = self._swap(dict.fromkeys(peers, own), peers, size, flat).view(-1)
        flat.copy_(self._share(parts if peers else own, lanes.shape[1]).view(-1)[: len(flat)])

    def gather(self, flat: Tensor) -> Tensor:
        """Return the tensor of each rank as a row. It crosses once to each other node."""
        ranks = range(len(self._nodes))
        lanes = _padded(flat, len(self._lanes)).view(len(self._lanes), -1)
        outgoing = {rank: lane for lane, holders in zip(lanes, self._lanes, strict=True) for rank in holders}
        rows = self._swap(outgoing, ranks if self._lane else [], lanes.shape[1], flat)
        by_lane = self._share(rows.view(-1), len(ranks) * lanes.shape[1]).view(len(lanes), len(ranks), -1)
        return by_lane.transpose(0, 1).flatten(1)[:, : len(flat)].contiguous()

    def _weight_of_node(self, rank: int, weights: Sequence[float]) -> float:
        return sum(weight for weight, node in zip(weights, self._nodes, strict=True) if node == self._nodes[rank])

    def _share(self, lane: Tensor, size: int) -> Tensor:
        """Return the ``lane`` of each holder on this node as a row."""
        return self._swap(dict.fromkeys(self._served, lane), self._holders, size, lane)

    def _swap(self, outgoing: Mapping[int, Tensor], sources: Sequence[int], size: int, like: Tensor) -> Tensor:
        """Send each rank its tensor; return a row of ``size`` elements from each of the ascending ``sources``."""
        ranks = range(len(self._nodes))
        sent = torch.cat([like.new_empty(0), *(outgoing[rank] for rank in sorted(outgoing))])
        received = like.new_empty(len(sources) * size)
        bytes_to = [outgoing[rank].nbytes if rank in outgoing else 0 for rank in ranks]
        bytes_from = [size * like.itemsize if rank in sources else 0 for rank in ranks]
        dist.all_to_all_single(received.view(torch.uint8), sent.view(torch.uint8), bytes_from, bytes_to, self._group)
        kept = bytes_to[self._group.rank()]
        OF_PROCESS.add(sent.nbytes - kept, received.nbytes - kept)
        return received.view(len(sources), size)


def has_two_levels(nodes: Sequence[int]) -> bool:
    """Return whether ranks on these ``nodes`` have several nodes, and share one of them."""
    return 1 < len(set(nodes)) < len(nodes)


def _padded(flat: Tensor, count: int) -> Tensor:
    """Return ``flat`` with zeros at its end, so that ``count`` divides its length."""
    missing = -len(flat) % count
    return torch.cat([flat, flat.new_zeros(missing)]) if missing else flat


def _cut(flat: Tensor, ranks: Sequence[int]) -> dict[int, Tensor]:
    return dict(zip(ranks, flat.view(len(ranks), -1), strict=True))


def _shares(weights: Sequence[float]) -> list[float]:
    """Return weights with the sum 1; equal ones for a node whose ranks all have none."""
    total = sum(weights)
    return [weight / total if total else 1 / len(weights) for weight in weights]
