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
        lanes = _cut(_padded(flat, self.parts), self._holders)
        lane_size = len(lanes[self._holders[0]])
        part = flat.new_empty(lane_size * len(self._lanes) // self.parts)
        rows = self._swap(lanes, self._served, lane_size, flat)
        if not self._lane:
            self._swap({}, [], 0, flat)
            return self._spread(part)[: len(flat)]
        of_node = average(rows, _shares([weights[rank] for rank in self._served]))
        rows = self._swap(_cut(of_node, self._lane), self._lane, len(part), of_node)
        part.copy_(average(rows, _shares([self._weight_of_node(rank, weights) for rank in self._lane])))
        return self._spread(part)[: len(flat)]

    def broadcast_(self, flat: Tensor, source: int) -> None:
        """Replace ``flat`` by that of the rank ``source``, which sends each part to its owner."""
        part_size = -(-len(flat) // self.parts)
        owners = [rank for lane in self._lanes for rank in lane]
        parts = _cut(_padded(flat, self.parts), owners) if self._group.rank() == source else {}
        rows = self._swap(parts, [source] if self._lane else [], part_size, flat)
        part = rows[0] if self._lane else flat.new_empty(part_size)
        flat.copy_(self._spread(part)[: len(flat)])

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

    def _spread(self, part: Tensor) -> Tensor:
        """Return the parts of all owners. Of other ranks, ``part`` gives only the size and the dtype."""
        lane = self._swap(dict.fromkeys(self._lane, part), self._lane, len(part), part)
        return self._share(lane.view(-1), len(part) * self.parts // len(self._lanes)).view(-1)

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
