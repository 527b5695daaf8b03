"""Gossip topologies (``peers``): each rank's partners, as pure functions of seed, step and the ranks' nodes.

Every rank computes the choices of all ranks from the same numbers. Ranks therefore need no message to agree on them,
and a resumed run continues the schedule.
"""

import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from lightning_gossip.arguments import check_choice, check_integer, check_number
from lightning_gossip.rules.graphs import Choices, as_choices, spectral_limit
from lightning_gossip.rules.node_pairs import Nodes, crossing_interval, groups, pairs_across, pairs_within


@runtime_checkable
class Chooser(Protocol):
    """Interface of a schedule. You can pass your own object with this method as ``peers``.

    If it supports only some numbers of ranks, also give it the method ``check_world_size`` of :class:`Peers`.
    """

    # without annotations, because LightningCLI would accept only classes that repeat them exactly
    def choices(self, step, world_size):  # type: ignore[no-untyped-def]
        """Return the choice of each rank at ``step`` (counted from 1): a rank, -1 for none, or a list of neighbors.

        It must be a pure function of its arguments, because every rank calls it and must get the same result. It may be
        called in advance (:func:`stability_limit`). If a table of choices ends, raise ``LookupError`` beyond the end,
        as lists do.
        """
        ...


@dataclass(frozen=True, slots=True)
class Round:
    """Inputs of a selector: number of the round (1, 2, …), number of ranks, the run's probability, seed and period.

    ``nodes`` has a number for each rank, which is equal for the ranks of a node. It is empty if nodes play no part.
    """

    number: int
    world_size: int
    probability: float
    seed: int
    period: int = 1
    nodes: Nodes = ()


class Peers(ABC):
    """Base class of the topologies that draw each round's partners with the run's random generator."""

    @abstractmethod
    def draw(self, rng: np.random.Generator, round_: Round) -> Choices:
        """Return the choices of a round among at least 2 ranks; ``rng`` is positioned at the numbers of that step."""

    def check_world_size(self, world_size: int) -> None:  # noqa: B027 - most selectors take any size
        """Raise ``ValueError`` if this selector does not support ``world_size`` ranks."""


class MatchingPeers(Peers):
    """Pairs of neighbours in a random permutation, with one coin per pair; one rank is idle if the number is odd."""

    def draw(self, rng: np.random.Generator, round_: Round) -> Choices:
        """See :meth:`Peers.draw`."""
        order = rng.permutation(round_.world_size)
        paired = round_.world_size - round_.world_size % 2
        return _pair_up(order[0:paired:2], order[1:paired:2], rng, round_)


class HierarchicalPeers(MatchingPeers):
    """Random pairs, mostly within nodes, so that a node sends at most one snapshot per step to other nodes.

    With G ranks on a node, one round in G steps pairs ranks of different nodes. Where ``"matching"`` cannot exceed that
    traffic, as with one node or one rank on each, its pairs are drawn.
    """

    def draw(self, rng: np.random.Generator, round_: Round) -> Choices:
        """See :meth:`Peers.draw`."""
        interval = crossing_interval(round_.nodes, round_.period, round_.probability)
        if interval == 1:
            return super().draw(rng, round_)
        pairs = pairs_across if round_.number % interval == 0 else pairs_within
        return _pair_up(*pairs(round_.nodes, rng), rng, round_)

    def substitutes(self, rank: int, partners: Sequence[int], round_: Round) -> NDArray[np.bool_]:
        """Return for each rank whether ``rank`` may take it in place of busy ``partners``, for the same traffic."""
        if crossing_interval(round_.nodes, round_.period, round_.probability) == 1:
            return np.ones(round_.world_size, dtype=np.bool_)
        group_of = groups(round_.nodes)
        is_near: NDArray[np.bool_] = group_of == group_of[rank]
        return is_near if is_near[list(partners)].all() else ~is_near


class UniformPeers(Peers):
    """Each rank tosses a coin, then chooses uniformly among the others (Pramod 2018, arXiv:1812.02407)."""

    def draw(self, rng: np.random.Generator, round_: Round) -> Choices:
        """See :meth:`Peers.draw`."""
        coins, picks = rng.random((2, round_.world_size))
        others = (picks * (round_.world_size - 1)).astype(np.int64)
        others += others >= _ranks(round_.world_size)
        return _where_heads(coins, others, round_)


@dataclass(frozen=True)
class WeightedPeers(Peers):
    """Same as ``"uniform"``, but near ranks are more likely: weights 1 / (d + 1e-5)^penalty.

    ``d`` is the distance between the two ranks' positions in the unit square, which are drawn once from the seed (as in
    the code of the thesis).

    Args:
        penalty: exponent of the distance, at least 0; 0 is uniform.

    Raises:
        ValueError: if ``penalty`` is not a finite number of at least 0.
    """

    penalty: float = 1.0

    def __post_init__(self) -> None:
        check_number("penalty", self.penalty, low=0, limit=sys.float_info.max)

    def draw(self, rng: np.random.Generator, round_: Round) -> Choices:
        """See :meth:`Peers.draw`."""
        coins, picks = rng.random((2, round_.world_size))
        cumulative = np.cumsum(peer_probabilities(round_.seed, round_.world_size, self.penalty), axis=1)
        others = (picks[:, None] * cumulative[:, -1:] >= cumulative).sum(axis=1)
        return _where_heads(coins, others, round_)


class RingPeers(Peers):
    """In round r, ranks r + 2j and r + 2j + 1 (mod n) choose each other."""

    def draw(self, rng: np.random.Generator, round_: Round) -> Choices:
        """See :meth:`Peers.draw`."""
        first = (round_.number + 2 * np.arange(round_.world_size // 2)) % round_.world_size
        return _pair_up(first, (first + 1) % round_.world_size, rng, round_)


class ExponentialPeers(Peers):
    """Partners at distances of 1, 2, 4, … in turn, so that information from each rank soon reaches all others.

    Among n = 2^m ranks, rank i and rank i XOR 2^(r mod m) choose each other in round r. All have the same mean after m
    rounds. Other numbers of ranks stand in a circle, and those at even places have partners 1, 3, 7, … places further.
    If n is odd, the last place is idle, and the ranks move on by two places in every round.
    """

    def draw(self, rng: np.random.Generator, round_: Round) -> Choices:
        """See :meth:`Peers.draw`."""
        number, size = round_.number, round_.world_size
        ranks = _ranks(size)
        bit = 1 << (number % (size.bit_length() - 1))
        if _is_power_of_two(size):  # these had partners before other numbers did, and resumed runs keep them
            first = ranks[ranks & bit == 0]
            return _pair_up(first, first ^ bit, rng, round_)
        even = ranks[: size - 1 : 2]
        further = (even + 2 * bit - 1) % (size - size % 2)
        return _pair_up((even + 2 * number) % size, (further + 2 * number) % size, rng, round_)

    def neighbours(self, rank: int, world_size: int) -> list[int]:
        """Return the ranks at the distances of partners.

        If ``world_size`` is odd, partners that are further than one place may be one place further.
        """
        bits = [1 << k for k in range(world_size.bit_length() - 1)]
        if _is_power_of_two(world_size):
            return [rank ^ bit for bit in bits]
        return [(rank + way * (2 * bit - 1)) % world_size for bit in bits for way in (1, -1)]


SELECTORS: dict[str, type[Peers]] = {
    "hierarchical": HierarchicalPeers,
    "matching": MatchingPeers,
    "uniform": UniformPeers,
    "weighted": WeightedPeers,
    "ring": RingPeers,
    "exponential": ExponentialPeers,
}


class Schedule:
    """The rounds of a run: at steps divisible by ``period``, ``peers`` choose partners with ``probability``.

    An object of this class may be used by one thread only.

    Args:
        peers: a name in ``SELECTORS``, a :class:`Peers`, or a custom object with the :class:`Chooser` interface, which
            decides by itself which ranks skip a round.
        probability: probability that a rank (``uniform``, ``weighted``) or a pair (the others) takes part in a round,
            in (0, 1].
        period: steps from one round to the next, at least 1.
        seed: seed of all random choices, at least 0.

    Raises:
        ValueError: if an argument is invalid.
    """

    def __init__(self, peers: Any = "matching", probability: float = 1.0, period: int = 1, seed: int = 0) -> None:
        self.period = check_integer("period", period, low=1)
        self.probability = check_number("probability", probability, low=0, high=1, open_low=True)
        self.seed = check_integer("seed", seed, low=0, high=2**63 - 1)
        if isinstance(peers, (str, type)) or not isinstance(peers, (Peers, Chooser)):
            name = check_choice("peers", peers, SELECTORS, otherwise="an object with `choices(step, world_size)`")
            peers = SELECTORS[name]()
        if not isinstance(peers, Peers) and probability != 1:
            raise ValueError(
                f"`probability` must be 1.0 with a custom `peers` object, got {probability!r}. Let its `choices` return"
                " -1 for ranks that skip a round."
            )
        self.peers: Peers | Chooser = peers
        self._bits = np.random.Philox(key=self.seed)
        self._start = self._bits.state
        self._rng = np.random.Generator(self._bits)

    @property
    def drawn_together(self) -> int:
        """Number of rounds whose choices may be drawn at once, in advance; 1 for a custom object."""
        return 64 if isinstance(self.peers, Peers) else 1

    @property
    def is_custom(self) -> bool:
        """Whether the topology is user-defined, which includes subclasses of the built-in ones."""
        return type(self.peers) not in SELECTORS.values()

    def is_round(self, step: int) -> bool:
        """Whether ``step`` (counted from 1) has a round, in which ranks choose partners."""
        return step % self.period == 0

    def round_at(self, step: int, world_size: int, nodes: Nodes = ()) -> Round:
        """Return the round of ``step`` among ``world_size`` ranks on these ``nodes``."""
        return Round(step // self.period, world_size, self.probability, self.seed, self.period, nodes)

    def choices(self, step: int, world_size: int, nodes: Nodes = ()) -> Choices:
        """Return the choice of each of ``world_size`` ranks at ``step`` (counted from 1): a rank, or -1 for none.

        If a custom topology gives a rank several neighbors, each rank has a row that is padded with -1. For ``nodes``,
        see :class:`Round`.

        Raises:
            ValueError: if a custom topology returns an invalid value, or the world size is not supported.
        """
        if world_size == 1 or not self.is_round(step):
            return np.full(world_size, -1, dtype=np.int64)
        if not isinstance(self.peers, Peers):
            return _checked(self.peers.choices(step, world_size), self.peers, step, world_size)
        self._rewind(step)
        drawn = self.peers.draw(self._rng, self.round_at(step, world_size, nodes))
        return _checked(drawn, self.peers, step, world_size) if self.is_custom else drawn

    def check_world_size(self, world_size: int) -> None:
        """Raise ``ValueError`` if the selector does not support ``world_size`` ranks."""
        if hasattr(self.peers, "check_world_size"):
            self.peers.check_world_size(world_size)

    def serves(self, world_size: int) -> bool:
        """Whether the selector supports ``world_size`` ranks."""
        try:
            self.check_world_size(world_size)
        except ValueError:
            return False
        return True

    def _rewind(self, step: int) -> None:
        """Set the counter-based generator to the numbers of ``step`` (six times as fast as creating a new one)."""
        self._start["state"]["counter"][:] = (0, 0, step, 0)
        self._bits.state = self._start


def stability_limit(schedule: Schedule, world_size: int, draws: int = 2**18) -> float:
    """Return the largest stable α of elastic gossip on this schedule: 2a / b.

    With a = tr E[L] / (n - 1) and b = tr E[L²] / (n - 1), where L is the graph Laplacian of a round, the expected
    squared consensus distance shrinks for every α below the limit. The limit is at least 2 / n, because a rank has at
    most n - 1 partners.

    The expectations are means over the schedule's first rounds, with about ``draws`` choices of single ranks. A custom
    object is called for its first 64 rounds, or for as many as it has.

    If a rank chooses several neighbors, the limit is that of the least stable direction in the first 64 rounds. On a
    fixed graph, this is 2 / λ, with the largest eigenvalue λ of L.
    """
    if world_size == 1:
        return 1.0
    rounds = list(_first_rounds(schedule, world_size, max(2, min(4096, draws // world_size))))
    if any(choices.ndim > 1 for choices in rounds):
        return spectral_limit(rounds[:64])
    trace, trace_of_square = 0, 0
    for choices in rounds:
        degrees = _degrees(choices)
        trace += int(degrees.sum())
        trace_of_square += int((degrees * (degrees + 1)).sum())
    return 2 * trace / trace_of_square if trace else 1.0


def first_choices(schedule: Schedule, world_size: int, rounds: int) -> tuple[list[list[Any]], Exception | None]:
    """Return the choices of up to ``rounds`` first rounds, drawn from a copy, and the error that ended them early."""
    found: list[list[Any]] = []
    try:
        copy = Schedule(deepcopy(schedule.peers), schedule.probability, schedule.period, schedule.seed)
        for number in range(1, rounds + 1):
            found.append(copy.choices(number * schedule.period, world_size).tolist())
    except Exception as error:  # noqa: BLE001 - a topology may be a short table, or not be ready before training
        return found, error
    return found, None


def has_several_neighbors(schedule: Schedule, world_size: int) -> bool:
    """Whether a rank chooses more than one peer in one of the first rounds."""
    return schedule.is_custom and any(np.ndim(choices) > 1 for choices in first_choices(schedule, world_size, 16)[0])


def _first_rounds(schedule: Schedule, world_size: int, count: int) -> Iterator[Choices]:
    is_yours = not isinstance(schedule.peers, Peers)
    for number in range(1, min(count, 64) + 1 if is_yours else count + 1):
        try:
            choices = schedule.choices(number * schedule.period, world_size)
        except LookupError:
            if is_yours:
                return  # the table ends; training raises this error if it reaches that step
            raise
        yield choices


@lru_cache(maxsize=8)
def peer_probabilities(seed: int, world_size: int, penalty: float) -> NDArray[np.float64]:
    """Return the probability that rank i (row) chooses rank k (column) under :class:`WeightedPeers`.

    Shape ``(world_size, world_size)``; rows sum to 1, the diagonal is 0.
    """
    positions = np.random.Generator(np.random.Philox(key=seed)).random((world_size, 2))
    distances = np.linalg.norm(positions[:, None] - positions[None], axis=2)
    reach = distances + 1e-5
    np.fill_diagonal(reach, np.inf)
    # relative to the nearest rank's distance, so that a large penalty cannot overflow
    weights = (reach.min(axis=1, keepdims=True) / reach) ** penalty
    np.fill_diagonal(weights, 0.0)
    return weights / weights.sum(axis=1, keepdims=True)


def _degrees(choices: Choices) -> NDArray[np.int64]:
    """Return the number of partners of each rank; two ranks that choose each other have one edge."""
    world_size = len(choices)
    choosers = np.flatnonzero(choices >= 0)
    chosen = choices[choosers]
    edges = np.unique(np.minimum(choosers, chosen) * world_size + np.maximum(choosers, chosen))
    return np.bincount(np.concatenate((edges // world_size, edges % world_size)), minlength=world_size)


@lru_cache(maxsize=8)
def _ranks(world_size: int) -> NDArray[np.int64]:
    return np.arange(world_size)


def _is_power_of_two(number: int) -> bool:
    return number & (number - 1) == 0


def _where_heads(coins: NDArray[np.float64], others: NDArray[np.int64], round_: Round) -> Choices:
    if round_.probability < 1:
        others[coins >= round_.probability] = -1
    return others


def _pair_up(first: NDArray[np.int64], second: NDArray[np.int64], rng: np.random.Generator, round_: Round) -> Choices:
    choices = np.full(round_.world_size, -1, dtype=np.int64)
    if round_.probability < 1:
        heads = rng.random(len(first)) < round_.probability
        first = first[heads]
        second = second[heads]
    choices[first] = second
    choices[second] = first
    return choices


def _checked(choices: Any, peers: Peers | Chooser, step: int, world_size: int) -> Choices:
    try:
        return as_choices(choices, world_size)
    except ValueError as error:
        method = "draw" if isinstance(peers, Peers) else "choices"
        raise ValueError(
            f"`peers.{method}` of {type(peers).__name__} must return {world_size} integers, each another rank or -1, or"
            f" {world_size} lists of other ranks; at step {step} {error}"
        ) from None
