"""Keeps NaN and infinite values inside the replica that produced them, and heals that replica.

===========================  ==========================================================================================
state leaves a replica in    check
===========================  ==========================================================================================
an exchange                  The exchange finds non-finite parameters itself, and replaces them. It carries no buffers
                             or frozen parameters, so the rank requests a repair if those are damaged too.
the consensus model, and so  Each rank checks its module, and adds one byte to the first message. If any rank is
validations and checkpoints  damaged, all ranks repair it and start again.
a donor's state              A damaged donor requests a repair, and serves afterwards.
a copy of the first rank,    The barrier carries the result of the check.
the end of training
===========================  ==========================================================================================

A *repair* is a collective (:mod:`~lightning_gossip.replica.consensus.repair`), so it only runs after a fault. Buffers
are repaired even with ``nonfinite="error"``: an fp16 overflow ruins BatchNorm's statistics although ``GradScaler``
skips the step, and DDP survives that because it broadcasts buffers.
"""

import logging
from collections.abc import Callable, Collection, Iterable
from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial

from torch import Tensor
from torch.amp import GradScaler
from torch.optim import Optimizer

from lightning_gossip.coordination.collectives import GatherBytes, gathered_bytes, group_size
from lightning_gossip.coordination.faults import Disagreement
from lightning_gossip.exchange.interface import Exchange, Replica
from lightning_gossip.exchange.stats import NotFinite
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.replica.checks.health import (
    Damage,
    HealthCheck,
    certainly_broken,
    nonfinite_among,
    restart_average,
)
from lightning_gossip.replica.comparison import broadcast_unsharded, load_tensors
from lightning_gossip.replica.consensus.model import Consensus
from lightning_gossip.replica.consensus.modes import Modes
from lightning_gossip.replica.consensus.repair import healthy_values
from lightning_gossip.replica.sharding import along

log = logging.getLogger(__name__)

REPAIR = "the repair of a replica that is not finite"
"""The reason of the barrier, and of the requested action."""

MAX_HEALS = 4
"""With ``min_replicas``, a rank leaves the run when it needs healing this many times in a row."""

RECOVERED = 5
"""Successful exchanges after which the count starts again. One is too few: a snapshot right after healing is finite."""


class _Damaged(Disagreement):
    """Ends the construction of a consensus model on all ranks, because a replica must be repaired first."""


@dataclass(eq=False)
class Healer:
    """Checks and heals the replica of one rank during a run.

    Args:
        has_trained: returns whether the run has begun its first step.
        optimizers: returns the optimizers that have updated the replica.
        on_replaced: called with the names of the tensors that a repair has replaced.

    Attributes:
        repairs: number of repairs that this rank has taken part in.
    """

    replica: Replica
    membership: Membership
    exchange: Exchange
    has_trained: Callable[[], bool]
    optimizers: Callable[[], Iterable[Optimizer]]
    on_replaced: Callable[[Collection[str]], None]

    def __post_init__(self) -> None:
        self.repairs = 0
        self._health = HealthCheck(self.replica.module)
        self._heals = 0  # in a row
        self._exchanges = 0  # successful ones, at the last heal
        self._awaits_repair = False  # whether an exchange has healed only a part of the replica
        self.membership.actions.register(REPAIR, self._repair_on_request)

    # -- on one rank --------------------------------------------------------------------------------------------------

    def damage(self) -> Damage:
        """Return the damaged tensors. There are none before the first step, which may still fill in placeholders."""
        return self._health.damage() if self.has_trained() else {}

    def check(self) -> Damage:
        """Return :meth:`damage`.

        Raises:
            NotFinite: if parameters are damaged, and ``nonfinite`` is ``"error"``.
        """
        damage = self.damage()
        if "parameters" in damage and self.replica.nonfinite == "error":
            error = self._error(f"'{damage['parameters'][0]}' has NaN or infinite values")
            raise error.advising(self.exchange.remedy)
        return damage

    def request_repair(self) -> bool:
        """If :meth:`check` finds damage, ask all ranks to repair it after one of their next steps, and return True."""
        if is_damaged := bool(self.check()):
            self.membership.actions.request(REPAIR)
        return is_damaged

    def after_heal(self) -> None:
        """Heal the rest of the replica, after its parameters were replaced.

        Raises:
            NotFinite: if this rank keeps needing to be healed, and the run can continue without it.
        """
        for optimizer in self.optimizers():
            _clear_nonfinite_state(optimizer)
        self.replica.on_heal()
        self._restart_averages()
        self._count_heal()
        self._awaits_repair = self.request_repair()

    def _count_heal(self) -> None:
        if not self.membership.elastic or self.membership.place.rank % self.membership.replica_size:
            return  # only the first rank of a replica counts exchanges, and the others leave with it
        if self.exchange.completed - self._exchanges >= RECOVERED:
            self._heals = 0
        self._exchanges = self.exchange.completed
        # Until the repair, a damaged teacher network makes every loss NaN. That is still the same fault.
        if not self._awaits_repair:
            self._heals += 1
        if self._heals >= MAX_HEALS:
            raise self._error(
                f"it needed healing {self._heals} times in a row, so it leaves the run. Check this node's data and"
                " hardware, or lower the learning rate"
            )

    def _restart_averages(self) -> None:
        for average in self.replica.averages():
            restart_average(average, self.replica.module)

    def _error(self, detail: str) -> NotFinite:
        rank = self.membership.place.rank
        return NotFinite(rank, self.exchange.step, rank, detail)

    # -- on all ranks -------------------------------------------------------------------------------------------------

    def barrier(self, reason: str, checks: bool = True) -> None:
        """Wait for all ranks, and repair the replicas if a rank that ``checks`` is damaged."""
        if any(self.membership.collect(checks and bool(self.check()), reason)):
            self._repair()

    def build(self, consensus: Consensus, together: Callable[[Callable[..., float]], float], is_replica: bool) -> float:
        """Build a consensus model of healthy replicas, and return the consensus distance.

        Args:
            consensus: builds the model.
            together: runs a collective on all ranks.
            is_replica: False if the module holds other weights, such as a callback's moving average.

        Raises:
            NotFinite: if this replica is damaged and cannot be healed, or the result is not finite.
        """
        while True:
            try:
                distance = together(partial(self._build_if_healthy, consensus, bool(self.check())))
                break
            except _Damaged:
                pass
            self._repair(is_replica)  # every rank that returns from this is healthy
        # a parameter server can overflow although all updates were finite
        if self.has_trained():
            names = self._health.among(consensus.suspects())
            if names:
                error = self._error(f"'{names[0]}' has NaN or infinite values in the consensus model")
                raise error.advising(self.exchange.remedy)
        return distance

    def _build_if_healthy(self, consensus: Consensus, is_damaged: bool, gather: GatherBytes = gathered_bytes) -> float:
        def gather_with_health(data: bytes) -> list[bytes]:
            rows = gather(data + bytes([is_damaged]))
            if any(row[-1] for row in rows):
                raise _Damaged
            return [row[:-1] for row in rows]

        if self.replica.sharded:  # the message only reaches counterparts, so the ranks of a replica must agree before
            broadcast_unsharded(self.replica.module)
            is_damaged = bool(self.damage())
        with along(self.replica.module, "replica"):
            if is_damaged and group_size() == 1:  # a single replica sends no message
                raise _Damaged
        return consensus.build(gather_with_health)

    def _repair_on_request(self) -> None:
        self.membership.barrier(REPAIR)
        self.membership.actions.finish(REPAIR)
        self._repair()

    def _repair(self, is_replica: bool = True) -> None:
        """Replace the damaged tensors of all ranks; a collective that follows a barrier."""
        module = self.replica.module
        membership = self.membership
        damage = self.check()

        def fetch() -> dict[str, Tensor]:
            with along(module, "replica"):
                return healthy_values(module, damage, membership.place.rank // membership.replica_size)

        modes = Modes(module)
        modes.find()
        with modes.training():
            values = membership.collective("the values of the healthy replicas", fetch)
            heals = is_replica and not values.keys().isdisjoint(self.replica.parameters())
            with self.replica.moving(None) if heals else nullcontext():
                load_tensors(module, values)
        self.repairs += 1
        if damage:
            self._report(damage)
        if values and is_replica:
            self.on_replaced(values.keys())
            self._restart_averages()
        if heals:
            self.exchange.forget_divergence()
            self.exchange.stats.healed += not self._awaits_repair
            self.after_heal()
        self._awaits_repair = False

    def _report(self, damage: Damage) -> None:
        """Log the repair of ``damage``, or raise an error if some of it is left."""
        left = self.damage()
        name = next(iter((left or damage).values()))[0]
        if not left:
            log.warning("%s.", self._error(f"'{name}' takes the values of the healthy replicas"))
        elif broken := certainly_broken(self.replica.module, left):
            error = self._error(f"'{broken[0]}' has NaN or infinite values, and no healthy replica is left")
            raise error.advising(self.exchange.remedy)
        else:
            log.warning("Buffer '%s' contains NaN, and no replica can replace it. It is no longer checked.", name)
            self._health.exempt([name for names in left.values() for name in names])


def reset_loss_scale(scaler: GradScaler | None) -> None:
    """Undo the backoff of a healed replica's ``scaler``, which has halved the scale in each step with NaN weights."""
    if scaler is not None:
        state = scaler.state_dict()
        if state:
            scaler.load_state_dict(state | {"scale": max(state["scale"], 2.0**16)})  # torch's initial scale


def _clear_nonfinite_state(optimizer: Optimizer) -> None:
    """Reset an optimizer whose state is not finite; in place, so that a state dict that is being saved follows."""
    states = [state for state in optimizer.state.values() if isinstance(state, dict)]
    tensors = (value for state in states for value in state.values() if isinstance(value, Tensor))
    if nonfinite_among({str(index): tensor for index, tensor in enumerate(tensors)}):
        for state in states:
            state.clear()
