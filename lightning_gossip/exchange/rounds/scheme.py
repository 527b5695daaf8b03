"""The arguments of LocalSGD and DiLoCo, and the rounds that they create on each rank."""

from collections.abc import Callable
from functools import partial
from typing import Any, Literal

import torch

from lightning_gossip.arguments import check_integer
from lightning_gossip.compression.codec import Codec
from lightning_gossip.compression.select import check_wire_dtype, codec_for, name_of
from lightning_gossip.coordination.round_start import Rendezvous
from lightning_gossip.exchange.interface import Replica, Scheme, check_overlap, too_rare
from lightning_gossip.exchange.rounds.adaptive import AdaptiveRounds
from lightning_gossip.exchange.rounds.exchange import Rounds
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.membership.rank_layout import RankLayout
from lightning_gossip.rules.outer import OuterStep, is_blocking
from lightning_gossip.rules.sync_interval import LEAST_STEPS
from lightning_gossip.transport.all_reduce import AllReduce
from lightning_gossip.transport.nccl import NcclGroup

Period = int | Literal["auto"]


class PeriodicAveraging(Scheme):
    """Replicas train separately for a round, and start the next round from common parameters.

    Args:
        period: steps from one round to the next, at least 1; or ``"auto"`` for adaptive rounds.
        delay: steps from posting a round to applying it, from 0 to ``period - 1``.
        fragments: number of parts of the model, each with its own rounds, from 1 to ``period``.
        wire_dtype: dtype or codec of the pseudo-gradients; or ``"auto"`` for 4 bits or, on a slower link, signs.
        outer: outer step with the mean pseudo-gradient; None starts the next round from the mean of the replicas.
        own_pace: whether ranks may make different numbers of steps, if rounds follow the clock.
        overlap: whether a round sends the weights from before its step, and not those from after it. None
            means True with ``delay`` or ``period="auto"``.

    Raises:
        ValueError: if an argument is invalid.
    """

    family = "rounds"
    prefers_gloo = True

    def __init__(
        self,
        period: Period,
        delay: int,
        fragments: int,
        wire_dtype: torch.dtype | str | Codec | None,
        outer: OuterStep | None,
        own_pace: bool = False,
        overlap: bool | None = None,
    ) -> None:
        self.period = period
        self.synchronous = not (self.is_adaptive and own_pace)
        self.overlap = check_overlap(overlap, in_background=self.is_adaptive or delay != 0)
        if self.is_adaptive:
            self.delay = 0
            self.fragments = 1
            fixed = ("delay", delay, 0), ("fragments", fragments, 1), ("overlap", self.overlap, True)
            for name, given, only in fixed:
                if given != only:
                    raise ValueError(f"`{name}` must be {only} with `period='auto'`, which times rounds; got {given!r}")
        else:
            steps = check_integer("period", period, low=1, why="or 'auto'" if isinstance(period, str) else "")
            self.delay = check_integer("delay", delay, low=0, high=steps - 1, why="at most period - 1")
            self.fragments = check_integer("fragments", fragments, low=1, high=steps, why="at most period")
        self.chooses_code = wire_dtype == "auto" and self.is_adaptive and outer is None
        self.wire_dtype = check_wire_dtype("wire_dtype", "int4" if self.chooses_code else wire_dtype)
        self.outer = outer or OuterStep()
        self._arguments = {} if outer is None else outer.as_json()

    @property
    def is_adaptive(self) -> bool:
        """Whether the sync interval adapts to the bandwidth."""
        return self.period == "auto"

    @property
    def has_blocking_syncs(self) -> bool:
        """Whether the sync interval is adaptive, and rounds end at the mean of the replicas."""
        return self.is_adaptive and self.outer.is_plain

    def orthogonalize_timing(self) -> dict[str, int]:
        """Return the period with which ``orthogonalize`` is aligned; nothing for an adaptive sync interval."""
        return {} if self.period == "auto" else {"period": self.period}

    @property
    def amplification(self) -> float:
        """That of the outer step."""
        return self.outer.amplification

    @property
    def _steps(self) -> int:
        """The least number of steps from one round to the next."""
        return LEAST_STEPS if self.period == "auto" else self.period

    def as_json(self) -> dict[str, Any]:
        """Return the arguments by name."""
        return self._arguments | {
            "period": self.period,
            "delay": self.delay,
            "fragments": self.fragments,
            "overlap": self.overlap,
            "wire_dtype": "auto" if self.chooses_code else name_of(self.wire_dtype),
        }

    def refusal(self, device: torch.device, backend: str | None, world_size: int) -> str:
        """Return why replicas cannot train over ``backend``; empty if they can."""
        codec = codec_for(self.wire_dtype)
        if backend == "nccl" and world_size > 1 and not is_blocking(self.overlap, self.delay, codec):
            return (
                "NCCL serves only blocking rounds of LocalSGD and DiLoCo: without `delay`, `overlap`, `period='auto'`"
                " and error feedback. Remove `process_group_backend='nccl'`, or that argument."
            )
        return ""

    def warning(self, step: int, steps: float, world_size: int) -> str:
        """Return a warning if a run of ``steps`` steps would exchange nothing; empty if not."""
        if self.is_adaptive:  # there is no period to lower, and a short run is averaged at its end
            return ""
        return too_rare(max(1, self._steps // self.fragments), step, steps)

    def make_exchange(self, replica: Replica, membership: Membership) -> Rounds:
        """Create the rounds of one replica for one run."""
        coordinator, place = membership.coordinator, membership.place
        store = place.connect()
        make: Callable[..., Rounds] = Rounds
        rank_layout = RankLayout(membership, replica.sharded)
        if self.is_adaptive:
            make = partial(AdaptiveRounds, _rendezvous(membership, rank_layout), chooses_code=self.chooses_code)
        uses_nccl = membership.backend == "nccl" and place.world_size > 1 and membership.replica_size == 1
        nodes = _nodes(membership, rank_layout)
        return make(
            place.rank,
            place.world_size,
            self._steps,
            self.outer,
            AllReduce(membership.links(store), coordinator, membership.make_votes(store), nodes),
            replica.parameters,
            delay=self.delay,
            fragments=self.fragments,
            wire_dtype=self.wire_dtype,
            members=rank_layout.of_replicas(coordinator.all_at),
            nonfinite=replica.nonfinite,
            optimizers=replica.optimizers,
            on_heal=replica.on_heal,
            overlap=self.overlap,
            moving=replica.moving,
            writes=replica.writes,
            nccl=NcclGroup(coordinator, replica.device) if uses_nccl else None,
        )


def _nodes(membership: Membership, rank_layout: RankLayout) -> list[int]:
    """Return the node of every rank. One that takes no part in this rank's rounds counts as a node of its own."""
    exchanging = set(rank_layout.exchanging)
    return [node if rank in exchanging else -1 - rank for rank, node in enumerate(membership.nodes)]


def _rendezvous(membership: Membership, rank_layout: RankLayout) -> Rendezvous:
    """Return this rank's rendezvous with those that exchange the same parameters for other replicas."""
    coordinator = membership.coordinator
    name = str(rank_layout.exchanging[0])
    expected = partial(rank_layout.of_replicas(lambda _: tuple(sorted(coordinator.members))), 0)
    return Rendezvous(membership.place.connect(), coordinator, name, expected, membership.elastic)


def diloco(
    period: Period,
    outer_lr: float,
    outer_momentum: float,
    delay: int,
    fragments: int,
    wire_dtype: torch.dtype | str | Codec | None,
    outer_warmup: int,
    own_pace: bool = False,
    overlap: bool | None = None,
) -> PeriodicAveraging:
    """Return the scheme of DiLoCo; a wire dtype of "auto" stands for 4 bits."""
    outer = OuterStep(outer_lr, outer_momentum, outer_warmup)
    wire = "int4" if wire_dtype == "auto" else wire_dtype
    return PeriodicAveraging(period, delay, fragments, wire, outer, own_pace, overlap)
