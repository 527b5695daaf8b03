"""Gossip with an outer step is stable for any choice of peers: the rule alone, on stacked replicas.

Noise and a weak spring to its own optimum move each replica; replicas exchange once a round. Two variants are compared
with the rule: mixing the momentum like the parameters, at twice the bytes (the baseline), and adding all of the
mixing's movement to the momentum instead of a part (which must not be done).
"""

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import product

import numpy as np
import pytest
import torch
from torch import Tensor

from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import Schedule

ALPHA, SIZE, SPRING, NOISE = 0.5, 24, 0.05, 1.0
BOUND = 1e6
MOMENTA, APART = (0.5, 0.9, 0.99), (0.0, 5.0)
ROUNDS = {2: 4000, 4: 900, 8: 900, 32: 900, 128: 1200}
"""Number of rounds by the number of replicas; few replicas have few pairs to average over."""


class Replicas:
    """Stacked replicas of several runs at once, which differ in momentum and in the distance between their optima.

    All runs have the same noise and the same peers. Every tensor has shape (momenta, apart, replicas, size).
    """

    def __init__(
        self, count: int, momenta: Sequence[float], scheme: str, apart: Sequence[float], seed: int = 0
    ) -> None:
        self.generator = torch.Generator().manual_seed(seed)
        self.count, self.scheme = count, scheme
        self.outer = [OuterStep(0.7, gamma) for gamma in momenta]
        self.optima = torch.tensor(apart, dtype=torch.float64).view(-1, 1, 1) * self.noise((count, SIZE))
        shape = (len(momenta), len(apart), count, SIZE)
        self.theta, self.start, self.velocity = (torch.zeros(shape, dtype=torch.float64) for _ in range(3))

    def noise(self, shape: tuple[int, ...]) -> Tensor:
        return torch.randn(shape, generator=self.generator, dtype=torch.float64)

    def train(self, rows: slice) -> None:
        theta = self.theta[..., rows, :]
        theta += SPRING * (self.optima[..., rows, :] - theta) + NOISE * self.noise(tuple(theta.shape[-2:]))

    def round(self, choices: np.ndarray) -> None:
        """Make a synchronous round: the outer step of all replicas, then mixing for those whose choice is not -1."""
        self.train(slice(None))
        self.propose(slice(None))
        self.mix(slice(None), laplacian_of(choices.tobytes()))

    def asynchronous_round(self) -> None:
        """Make one replica's round at its own time: its peer, in mid-round, contributes its current parameters."""
        i, k = sorted(torch.randperm(self.count, generator=self.generator)[:2].tolist())
        requester = i if torch.rand((), generator=self.generator) < 0.5 else k
        self.train(slice(requester, requester + 1))
        self.propose(slice(requester, requester + 1))
        self.mix(slice(i, k + 1, k - i), PAIR)

    def propose(self, rows: slice) -> None:
        for outer, theta, start, velocity in self.by_momentum(rows):
            outer.propose([theta], [start], [velocity])
            theta.copy_(start)

    def mix(self, rows: slice, laplacian: Tensor) -> None:
        all_mixed = -ALPHA * laplacian @ self.theta[..., rows, :]
        for mixed, (outer, theta, start, velocity) in zip(all_mixed, self.by_momentum(rows), strict=True):
            theta += mixed
            start += mixed
            if self.scheme == "rule":
                velocity += outer.absorbed * mixed
                continue
            velocity += -ALPHA * laplacian @ velocity if self.scheme == "mixed" else mixed / outer.lr

    def by_momentum(self, rows: slice) -> Iterator[tuple[OuterStep, Tensor, Tensor, Tensor]]:
        """Yield each outer step with the θ, a and v of its runs."""
        theta, start, velocity = (tensor[..., rows, :] for tensor in (self.theta, self.start, self.velocity))
        return zip(self.outer, theta, start, velocity, strict=True)

    def distance(self) -> Tensor:
        """Return the root mean square of a_i − ā over replicas and elements; shape (momenta, apart)."""
        return (self.start - self.start.mean(dim=2, keepdim=True)).square().mean(dim=(2, 3)).sqrt()


PAIR = torch.tensor([[1.0, -1.0], [-1.0, 1.0]], dtype=torch.float64)


@cache
def laplacian_of(choices: bytes) -> Tensor:
    """Return the Laplacian of all replicas' choices, in their order in memory."""
    chosen = np.frombuffer(choices, dtype=np.int64)
    laplacian = np.zeros((len(chosen), len(chosen)))
    for rank in range(len(chosen)):
        for partner in ElasticMixing(ALPHA).transfers(chosen, rank).receive_from:
            laplacian[rank, partner] -= 1
            laplacian[rank, rank] += 1
    return torch.from_numpy(laplacian)


@cache
def distances(scheme: str, count: int, peers: str, probability: float, momenta: tuple[float, ...]) -> Tensor:
    """Return the distance after each round of every run, shape (rounds, momenta, apart).

    The number of rounds is long compared with both the momentum's memory and the time between exchanges. The loop stops
    early when all runs have exceeded BOUND.
    """
    replicas = Replicas(count, momenta, scheme, APART)
    schedule = Schedule(peers, probability) if peers != "asynchronous" else None
    seen: list[Tensor] = []
    for number in range(1, ROUNDS[count] + 1):
        if schedule is not None:
            replicas.round(schedule.choices(number, count))
        else:
            for _ in range(count):
                replicas.asynchronous_round()
        seen.append(replicas.distance())
        if not (seen[-1] < BOUND).any():
            break
    return torch.stack(seen)


def settled(
    scheme: str, count: int, peers: str, probability: float, gamma: float, apart: float, rounds: int
) -> tuple[float, float]:
    """Return the distance over the middle and over the last third of the rounds; infinite if it exceeded BOUND."""
    momenta = MOMENTA if scheme == "rule" else (gamma,)
    of_all = distances(scheme, count, peers, probability, momenta)[:rounds]
    seen = of_all[:, momenta.index(gamma), APART.index(apart)]
    if not bool((seen < BOUND).all()):
        return float("inf"), float("inf")
    assert len(seen) == rounds
    thirds = seen.square().tensor_split(3)
    return float(thirds[1].mean().sqrt()), float(thirds[2].mean().sqrt())


SCHEDULES = ("matching", "ring", "exponential", "uniform")
CASES = [
    (count, peers, probability)
    for peers in SCHEDULES
    for count, probability in ((2, 1.0), (2, 0.5), (4, 1.0), (4, 0.5), (8, 1.0), (32, 0.1), (32, 1.0), (128, 0.02))
] + [(4, "asynchronous", 1.0), (32, "asynchronous", 1.0)]


@pytest.mark.slow
@pytest.mark.cases("4-matching-1.0", "8-exponential-1.0", "32-uniform-0.1", "4-asynchronous-1.0")
@pytest.mark.parametrize(("count", "peers", "probability"), CASES)
def test_the_distance_between_replicas_stays_bounded(count: int, peers: str, probability: float) -> None:
    """One simulation has all momenta and optima. As separate cases, each worker would repeat it."""
    for gamma, apart in product(MOMENTA, APART):
        middle, last = settled("rule", count, peers, probability, gamma, apart, ROUNDS[count])
        assert last < 1.35 * middle, f"it still grows with {gamma=}, {apart=}"
        assert last < 60, f"it settles far from where noise and springs would hold replicas with {gamma=}, {apart=}"


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(("apart", "allowed"), [(0.0, 1.2), (5.0, 2.0)], ids=["optima agree", "optima differ"])
@pytest.mark.parametrize(
    ("count", "probability"), [(4, 1.0), (4, 0.5), (8, 1.0), (8, 0.5), (32, 1.0), (32, 0.1), (128, 0.02)]
)
def test_the_distance_is_similar_to_that_with_mixed_momentum(
    count: int, probability: float, apart: float, allowed: float
) -> None:
    ours, mixed = (settled(scheme, count, "matching", probability, 0.9, apart, 900)[1] for scheme in ("rule", "mixed"))
    assert ours < allowed * mixed


@pytest.mark.long
@pytest.mark.parametrize(
    ("count", "peers", "probability"),
    [(4, "matching", 0.5), (32, "matching", 0.1), (32, "exponential", 1.0), (4, "uniform", 1.0), (32, "uniform", 1.0)],
)
def test_replicas_diverge_if_the_momentum_gets_all_of_the_mixing(count: int, peers: str, probability: float) -> None:
    assert settled("whole", count, peers, probability, 0.9, 0.0, 900)[1] == float("inf")
    assert settled("rule", count, peers, probability, 0.9, 0.0, 900)[1] < 60


def test_the_momentum_repeats_only_a_part_of_a_mixing() -> None:
    """Check the docstring's sum (γ² + γ³ + …)(1 − γ) c = γ² c, for a replica without further training or mixing."""
    for gamma in (0.5, 0.9, 0.99):
        outer = OuterStep(0.7, gamma)
        theta, start, velocity, mixed = (torch.full((1,), x, dtype=torch.float64) for x in (1, 1, outer.absorbed, 1))
        for _ in range(5000):
            outer.propose([theta], [start], [velocity])
            theta.copy_(start)
        torch.testing.assert_close(theta, 1 + gamma**2 * mixed, rtol=0, atol=1e-9)


@pytest.mark.parametrize("peers", [*SCHEDULES, "asynchronous"])
def test_mixing_preserves_the_sums_over_the_replicas(peers: str) -> None:
    """This holds for all peers and all orders, so the mean makes DiLoCo's step on the mean pseudo-gradient."""
    replicas = Replicas(8, [0.9], "rule", [5.0])
    mix, errors = replicas.mix, list[Tensor]()

    def watched(rows: slice, laplacian: Tensor) -> None:
        tensors = (replicas.theta, replicas.start, replicas.velocity)
        before = [tensor.sum(dim=2) for tensor in tensors]
        mix(rows, laplacian)
        errors.extend((tensor.sum(dim=2) - sums).abs().max() for tensor, sums in zip(tensors, before, strict=True))

    replicas.mix = watched  # type: ignore[method-assign]
    schedule = Schedule(peers, 0.7) if peers != "asynchronous" else None
    for number in range(1, 101):
        if schedule is None:
            replicas.asynchronous_round()
        else:
            replicas.round(schedule.choices(number, 8))
    assert len(errors) == 300
    assert max(errors) < 1e-12 * float(replicas.start.abs().max()) * 8
