"""The arguments of elastic gossip and gossiping SGD, and the exchange that they create on each rank."""

import math
import zlib
from functools import partial
from typing import Any

import torch

from lightning_gossip.arguments import check_choice, check_integer, check_number, describe_object
from lightning_gossip.compression.codec import Codec
from lightning_gossip.compression.select import check_wire_dtype, codec_for, name_of
from lightning_gossip.exchange.gossip.mismatch import explain_loss
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.exchange.interface import Exchange, Replica, Scheme, check_overlap, too_rare
from lightning_gossip.exchange.settings import NOTE
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.membership.rank_layout import RankLayout
from lightning_gossip.rules.mixing import ElasticMixing, MixingRule, PullMixing, PushMixing, checked_weights
from lightning_gossip.rules.node_pairs import Nodes, crossing_interval
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.topologies import (
    Chooser,
    Peers,
    Schedule,
    first_choices,
    has_several_neighbors,
    stability_limit,
)
from lightning_gossip.transport.interface import Transport
from lightning_gossip.transport.link import KEPT_LINKS
from lightning_gossip.transport.pairwise.link_transport import LinkTransport
from lightning_gossip.transport.pairwise.nccl import NcclTransport


class PairwiseGossip(Scheme):
    """Replicas exchange snapshots with the partners that a schedule draws, and mix them by a rule.

    Args:
        variant: ``"elastic"``, ``"pull"`` or ``"push"``.
        alpha: mixing weight of elastic gossip, in (0, 1].
        probability, period, peers, seed: see :class:`~lightning_gossip.rules.topologies.Schedule`.
        delay: steps from posting an exchange to applying it, from 0 to ``period - 1``.
        asynchronous: whether ranks exchange at their own pace, without waiting for each other. That needs the
            subclass which :func:`~lightning_gossip.exchange.select.gossip_scheme` returns.
        wire_dtype: dtype or codec of the snapshots; None sends them as they are.
        shared_memory: whether ranks on the same host read each other's snapshots from shared memory.
        outer: outer step that a rank makes before it exchanges.
        mixing: user-defined rule that replaces ``alpha``.
        overlap: whether a round sends the weights from before its step, and not those from after it. None
            means True with ``delay`` or ``asynchronous``.

    Raises:
        ValueError: if an argument is invalid.
    """

    family = "gossip"

    def __init__(
        self,
        variant: str,
        *,
        alpha: float = 0.5,
        probability: float,
        period: int,
        peers: str | Peers | Chooser,
        delay: int,
        seed: int,
        asynchronous: bool,
        wire_dtype: torch.dtype | str | Codec | None,
        shared_memory: bool,
        outer: OuterStep = OuterStep(),  # noqa: B008 - it cannot change
        mixing: MixingRule | None = None,
        overlap: bool | None = None,
    ) -> None:
        self.variant = variant
        self.mixing = mixing
        self.rule = _rule(variant, alpha, mixing)
        self.schedule = Schedule(peers, probability, period, seed)
        self.delay = check_integer("delay", delay, low=0, high=period - 1, why="at most period - 1")
        self.asynchronous = check_choice("asynchronous", asynchronous, (True, False))
        if asynchronous and delay:
            raise ValueError(
                f"`delay` must be 0 with `asynchronous=True`, got {delay}. Asynchronous exchanges are applied at the"
                " end of the step in which they complete, however many steps that takes."
            )
        self.overlap = check_overlap(overlap, in_background=self.delay > 0 or asynchronous)
        if asynchronous and not self.overlap:
            raise ValueError("`overlap` must be True with `asynchronous=True`, where no step waits; got False")
        self.wire_dtype = check_wire_dtype("wire_dtype", wire_dtype)
        codec = codec_for(self.wire_dtype)
        if codec is not None and codec.error_feedback:
            raise ValueError(
                f"`wire_dtype` is {describe_object(codec)}, a codec with `error_feedback=True`, which gossip does not"
                " support. Use it with LocalSGD or DiLoCo."
            )
        self.shared_memory = check_choice("shared_memory", shared_memory, (True, False))
        if not outer.is_plain and variant != "elastic":
            raise ValueError(f"`outer_lr` and `outer_momentum` are for elastic gossip; got `variant={variant!r}`")
        self.outer = None if outer.is_plain else outer
        own: dict[str, Any] = {"alpha": float(alpha)} | outer.as_json()
        own["mixing"] = None if mixing is None else describe_object(mixing)
        self._arguments = (own if variant == "elastic" else {"variant": variant}) | {
            "probability": self.schedule.probability,
            "period": self.schedule.period,
            "peers": peers if isinstance(peers, str) else repr(peers),
            "delay": self.delay,
            "asynchronous": self.asynchronous,
            "shared_memory": self.shared_memory,
            "seed": self.schedule.seed,
            "wire_dtype": name_of(self.wire_dtype),
        }

    def orthogonalize_timing(self) -> dict[str, int] | None:
        """Return the period of the exchanges, from which ``orthogonalize`` derives its own steps."""
        return {"period": self.schedule.period}

    @property
    def amplification(self) -> float:
        """That of the outer step."""
        return 1.0 if self.outer is None else self.outer.amplification

    def as_json(self) -> dict[str, Any]:
        """Return the arguments by name."""
        return self._arguments | {"overlap": self.overlap}

    def samples(self, world_size: int) -> dict[str, Any]:
        """Return sample outputs of a custom topology and mixing rule, so that ranks can compare more than names."""
        samples: dict[str, Any] = {}
        if self.schedule.is_custom and self.synchronous:  # asynchronous ranks need not agree on their partners
            choices, error = first_choices(self.schedule, world_size, rounds=16)
            samples["peers (checksum of the first rounds)"] = zlib.crc32(repr(choices).encode())
            if error is not None:
                samples[NOTE] = f"`peers` raised {error!r} in round {len(choices) + 1}"
        if self.mixing is not None and world_size > 1:
            [weight] = checked_weights(self.mixing, self.schedule.period, 0, (1,))
            samples["mixing (first weight)"] = float(f"{weight:.9g}")  # math libraries differ in the last bits
        return samples

    def equivalents(self, nodes: Nodes) -> dict[str, Any]:
        """Return the other name for ``peers`` if ``"hierarchical"`` and ``"matching"`` draw the same pairs here."""
        other = {"hierarchical": "matching", "matching": "hierarchical"}.get(str(self._arguments["peers"]))
        interval = crossing_interval(nodes, self.schedule.period, self.schedule.probability)
        return {"peers": other} if other and interval == 1 else {}

    def check_backend(self, backend: str | None) -> None:
        """Raise ``ValueError`` if the scheme does not support the requested backend."""

    def refusal(self, device: torch.device, backend: str | None, world_size: int) -> str:
        """Check the number of ranks, and return no reason for a refusal: gossip runs on every device.

        Raises:
            ValueError: if the schedule has no partners for this number of ranks; scripts may catch this type.
        """
        self.schedule.check_world_size(world_size)
        return ""

    def warning(self, step: int, steps: float, world_size: int) -> str:
        """Return a warning if a run of ``steps`` steps would exchange nothing or diverge; empty if not."""
        return too_rare(self.schedule.period, step, steps) or self._unstable(world_size)

    def momentum_warning(self, momentum: float) -> str:
        """Return a warning if the optimizer's momentum outlasts a round, so that an outer momentum repeats it."""
        return "" if self.outer is None else self.outer.momentum_warning(momentum, "period", self.schedule.period)

    def _unstable(self, world_size: int) -> str:
        if not isinstance(self.rule, ElasticMixing):
            return ""
        alpha = self.rule.alpha
        if has_several_neighbors(self.schedule, world_size):
            # at the limit itself, which is the default alpha on an even ring, a difference never decays
            limit = stability_limit(self.schedule, world_size)
            if alpha < limit - 1e-9:
                return ""
            return (
                f"alpha={alpha:g} is not below {limit:.3g}, the stability limit of this graph among {world_size} ranks."
                " The replicas can diverge. Set `alpha` to at most 1 / (1 + the largest number of neighbors)."
            )
        # a custom schedule is not called in advance unless its result matters
        if alpha <= (0.5 if isinstance(self.schedule.peers, Peers) else 2 / world_size):
            return ""
        limit = stability_limit(self.schedule, world_size)
        if alpha <= limit:
            return ""
        return (
            f"alpha={alpha:g} exceeds {limit:.2f}, the stability limit of this schedule among {world_size} ranks."
            " The replicas can diverge. Set a smaller `alpha`."
        )

    def make_exchange(self, replica: Replica, membership: Membership) -> Exchange:
        """Create the exchange of one replica for one run."""
        coordinator, place = membership.coordinator, membership.place
        store = place.connect()
        rank_layout = RankLayout(membership, replica.sharded)
        exchange = PairwiseExchange(
            transport=self._transport(replica.device, membership, store),
            delay=self.delay,
            members=rank_layout.of_replicas(coordinator.members_at),
            everybody=rank_layout.exchanging,
            overlap=self.overlap,
            **self._exchange_arguments(replica, membership),
        )
        coordinator.on_long_wait = exchange.release_partners
        trained = exchange.trained.among
        exchange.on_partner_lost = partial(explain_loss, store, place.rank, lambda: trained(replica.parameters()))
        return exchange

    def _exchange_arguments(self, replica: Replica, membership: Membership) -> dict[str, Any]:
        return {
            "rank": membership.place.rank,
            "world_size": membership.place.world_size,
            "nodes": RankLayout(membership, replica.sharded).nodes,
            "schedule": self.schedule,
            "rule": self.rule,
            "parameters": replica.parameters,
            "wire_dtype": self.wire_dtype,
            "outer": self.outer,
            "nonfinite": replica.nonfinite,
            "optimizers": replica.optimizers,
            "on_heal": replica.on_heal,
            "moving": replica.moving,
            "writes": replica.writes,
            "elastic": membership.elastic,
        }

    def _transport(self, device: torch.device, membership: Membership, store: Any) -> Transport:
        links = membership.links(store)
        replicas = membership.place.world_size // membership.replica_size
        idle_steps = (
            KEPT_LINKS * self.schedule.period / self.schedule.probability if replicas > KEPT_LINKS else math.inf
        )
        if membership.backend == "nccl" and membership.place.world_size > 1 and membership.replica_size == 1:
            return NcclTransport(links, membership.coordinator, device, idle_steps)
        gpu = None if device.type == "cpu" else device
        return LinkTransport(links, membership.coordinator, self.shared_memory, gpu, idle_steps)


def _rule(variant: str, alpha: float, mixing: MixingRule | None) -> MixingRule:
    check_choice("variant", variant, ("elastic", "pull", "push"))
    if mixing is not None:
        if not isinstance(mixing, MixingRule):
            raise ValueError(f"`mixing` must be an instance of `MixingRule` or None, got {mixing!r}")
        if (variant, alpha) != ("elastic", 0.5):
            given = f"alpha={alpha!r}" if variant == "elastic" else f"variant={variant!r}"
            raise ValueError(f"`mixing` replaces the built-in mixing rule. Remove either it or `{given}`.")
        return mixing
    if variant == "elastic":
        return ElasticMixing(check_number("alpha", alpha, low=0, high=1, open_low=True))
    return PullMixing() if variant == "pull" else PushMixing()
