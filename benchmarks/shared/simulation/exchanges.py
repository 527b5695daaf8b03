"""The exchanges between simulated nodes."""

from collections.abc import Container
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import Tensor

from benchmarks.shared.simulation.nodes import Node, Orthogonalization
from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.interface import check_overlap
from lightning_gossip.rules import adaptive_lr
from lightning_gossip.rules.mixing import ElasticMixing, mix
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.push_shares import PushShares
from lightning_gossip.rules.topologies import Schedule

Moves = dict[Node, Tensor]


@dataclass(frozen=True, kw_only=True)
class Method:
    """How the nodes communicate.

    Attributes:
        exchange: a key of ``EXCHANGES``.
        nodes: the number of nodes.
        period: steps between two exchanges, or Downpour's ``n_push`` and ``n_pull``.
        steps: the steps with an exchange, if they are not the multiples of ``period``.
        overlap: whether an exchange is posted before its step, or after it. None means True with a ``delay``.
        delay: further steps until its result is applied.
        codec: compresses rounds and gossip.
        outer: the outer step of rounds and gossip.
        peers: the topology of gossip.
        hosts: for each simulated node, the host that it shares with others, as the topology sees it.
        seed: the seed of the topology.
        orthogonalization: the settings of that rule, or None to train without it.
        adaptive_lr_scale: the factor on the learning rate.
        rise: the steps over which that factor rises as the default does; None if it is a number that a script passes.
    """

    exchange: str
    nodes: int
    period: int = 1
    steps: Container[int] | None = None
    overlap: bool | None = None
    delay: int = 0
    codec: Codec | None = None
    outer: OuterStep = field(default_factory=OuterStep)
    peers: str = "hierarchical"
    hosts: tuple[int, ...] = ()
    seed: int = 0
    orthogonalization: Orthogonalization | None = None
    adaptive_lr_scale: float = 1.0
    rise: int | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "overlap", check_overlap(self.overlap, in_background=self.delay > 0))

    def scale_at(self, step: int) -> float:
        """Return the factor on the learning rate in a step, counted from 1."""
        return adaptive_lr.risen(self.adaptive_lr_scale, step, self.rise or 0)

    def is_due(self, step: int) -> bool:
        """Return whether a step, counted from 1, has an exchange."""
        return step % self.period == 0 if self.steps is None else step in self.steps


class Exchange:
    """The base class, whose nodes do not communicate.

    Attributes:
        bytes_sent: the mean over the nodes. An all-reduce sends 2 (n − 1) / n times its payload.
    """

    def __init__(self, method: Method, nodes: list[Node]) -> None:
        self.method, self.nodes, self.bytes_sent = method, nodes, 0.0
        self._payload = nodes[0].nbytes if method.codec is None else method.codec.payload_bytes(len(nodes[0].weights))
        self._all_reduce_bytes = 2 * (method.nodes - 1) / method.nodes * self._payload

    def post(self, step: int) -> Moves:
        """Exchange if that is due, and return the moves that the nodes still have to make."""
        return {}

    def finish(self, step: int) -> None:
        """End the training after its last step."""

    def _received(self, values: Tensor) -> Tensor:
        return values if self.method.codec is None else self.method.codec.round_trip(values)


class DDP(Exchange):
    """Counts the bytes of DDP, which is simulated as one model that trains on the batches of all nodes."""

    def post(self, step: int) -> Moves:
        self.bytes_sent += self._all_reduce_bytes
        return {}


class Rounds(Exchange):
    """LocalSGD and DiLoCo.

    Attributes:
        weights: the global parameters.
    """

    def __init__(self, method: Method, nodes: list[Node]) -> None:
        super().__init__(method, nodes)
        self.weights = nodes[0].weights.clone()
        self._velocity = None if method.outer.is_plain else torch.zeros_like(self.weights)

    def post(self, step: int) -> Moves:
        if not self.method.is_due(step):
            return {}
        sent = {node: self._received(self.weights - node.weights) for node in self.nodes}
        mean = sum(sent.values()) / len(sent)
        if self.method.codec is not None and self.method.codec.error_feedback:
            self.bytes_sent += (len(sent) - 1) * self._payload  # an all-gather
            self.weights -= mean
            return {node: own - mean for node, own in sent.items()}  # what was not sent stays in the replica
        self.bytes_sent += self._all_reduce_bytes
        velocities = [] if self._velocity is None else [self._velocity]
        self.method.outer.at(step).descend([], [self.weights], velocities, [self._received(mean)])
        return {node: self.weights - node.weights for node in self.nodes}


class Gossip(Exchange):
    """Elastic gossip with α = 0.5. It compresses the weights themselves, as the package does with 8 bits or more."""

    def __init__(self, method: Method, nodes: list[Node]) -> None:
        super().__init__(method, nodes)
        self._schedule = Schedule(method.peers, period=method.period, seed=method.seed)
        with_outer_step = [] if method.outer.is_plain else nodes
        self._outer_states = {node: (node.weights.clone(), torch.zeros_like(node.weights)) for node in with_outer_step}

    def post(self, step: int) -> Moves:
        if not self.method.is_due(step):
            return {}
        outer = self.method.outer
        if outer.is_plain:
            return self._mix(step, [node.weights for node in self.nodes])
        for node, (start, velocity) in self._outer_states.items():
            outer.at(step).propose([node.weights], [start], [velocity])
        mixed = self._mix(step, [start for start, _ in self._outer_states.values()])
        for node, (start, velocity) in self._outer_states.items():
            start.add_(mixed[node])
            velocity.add_(mixed[node], alpha=outer.absorbed)
        return {node: start - node.weights for node, (start, _) in self._outer_states.items()}

    def _mix(self, step: int, snapshots: list[Tensor]) -> Moves:
        choices, rule = self._schedule.choices(step, len(self.nodes), self.method.hosts), ElasticMixing(0.5)
        sent = list(map(self._received, snapshots))
        moves = {node: torch.zeros_like(node.weights) for node in self.nodes}
        for rank, node in enumerate(self.nodes):
            if received := [sent[other] for other in rule.transfers(choices, rank).receive_from]:
                mix([moves[node]], sent[rank], received, rule.weight(len(received)))
                self.bytes_sent += len(received) * self._payload / len(self.nodes)
        return moves


class Downpour(Exchange):
    """Workers of equal speed that push in random order. A pull arrives one step after its request.

    It must not ``overlap``, because real workers push after their step. ``averages`` means ``reduction="mean"``.
    """

    def __init__(self, method: Method, nodes: list[Node], averages: bool) -> None:
        super().__init__(method, nodes)
        self._weights = nodes[0].weights.clone()
        self._bases = [self._weights.clone() for _ in nodes]  # what each worker has last pushed or pulled
        self._shares = PushShares(len(nodes)) if averages else None
        self._answers: dict[int, Tensor] = {}

    def post(self, step: int) -> Moves:
        self._apply_pulls()
        if self.method.is_due(step):
            self._push_and_pull()
            self.bytes_sent += self._payload
        return {}

    def finish(self, step: int) -> None:
        self._apply_pulls()
        if not self.method.is_due(step):
            self._push_and_pull()
        for node in self.nodes:
            node.weights.copy_(self._weights)

    def _push_and_pull(self) -> None:
        ranks = range(len(self.nodes))
        for rank in torch.randperm(len(ranks)).tolist():
            own = self.nodes[rank].weights
            self._weights.add_(own - self._bases[rank], alpha=self._shares.add(rank, ranks) if self._shares else 1)
            self._bases[rank], self._answers[rank] = own.clone(), self._weights.clone()

    def _apply_pulls(self) -> None:
        while self._answers:
            rank, pulled = self._answers.popitem()
            self.nodes[rank].move(pulled - self._bases[rank])
            self._bases[rank] = pulled


EXCHANGES = {
    "alone": Exchange,
    "ddp": DDP,
    "rounds": Rounds,
    "gossip": Gossip,
    "downpour": partial(Downpour, averages=True),
    "downpour-sum": partial(Downpour, averages=False),
}
