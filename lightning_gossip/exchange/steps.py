"""What a run does in a step, and the options that it adds to one. :mod:`.run` has what happens between steps.

::

    steps.begin()                          # before the forward pass
      steps._before_update(optimizer)      # torch calls it after the backward pass
    steps.end()                            # after the update; this sends and mixes the weights, if that is due
"""

import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from typing import TYPE_CHECKING, Protocol

import torch
from torch.distributed import DistNetworkError
from torch.optim import Optimizer

from lightning_gossip.exchange.changing_buffers import candidates
from lightning_gossip.exchange.followed_buffers import FollowedBuffers
from lightning_gossip.exchange.interface import Exchange, Replica, Scheme
from lightning_gossip.exchange.lr_scaler import LearningRateScaler
from lightning_gossip.exchange.optimizer_copies import OptimizerCopies
from lightning_gossip.exchange.placement import Placement, is_on_one_gpu
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.membership.replica_size import ReplicaGroup
from lightning_gossip.replica.checks.first_step import FROM_DATA, FirstStep
from lightning_gossip.replica.checks.unsupported import refusal, sharding_refusal
from lightning_gossip.replica.checks.update_sizes import UpdateSizes
from lightning_gossip.replica.consensus.averaging import Averaging
from lightning_gossip.replica.consensus.untrained import Untrained
from lightning_gossip.replica.momenta import momenta_of
from lightning_gossip.replica.updates import Move, Moved, OwnOptimizers, UpdateHook
from lightning_gossip.replica.writes.record import Writes

if TYPE_CHECKING:
    from lightning_gossip.exchange.orthogonalizer import Orthogonalizer
    from lightning_gossip.exchange.rounds.follower import RoundFollower
    from lightning_gossip.exchange.shared_replica import SharedReplica

log = logging.getLogger(__name__)


class BetweenSteps(Protocol):
    """What the steps need of their :class:`~.run.Run`."""

    ranks: ReplicaGroup | None
    averaging: Averaging
    untrained: Untrained
    closing: ExitStack

    @property
    def exchanges(self) -> bool: ...  # noqa: D102

    def restart_from_first(self, reason: str) -> None: ...  # noqa: D102


class Steps:
    """The steps of one rank. An option is None in a run that does not need it.

    Args:
        refused: the type of exception to raise for a module or an optimizer that cannot train as a replica.

    Attributes:
        copies: finds optimizers with their own copy of the weights; it exists from :meth:`attach` on.
        sizes: warns of oversized exchanges; it exists from :meth:`attach` on.
        writes: records who has written the parameters, if an outer step, a server or an option needs to know.
        buffers: lets the buffers that training changes follow rank 0; None if the module has no such buffers.
        lr_scaler: applies ``adaptive_lr_scale``; None if that is 1.
        orthogonalizer: applies ``orthogonalize``; None without that argument.
        shared: copies the exchange's moves to the other ranks of a replica that DDP trains; else None.
        placement: gives the exchange the room that a GPU can spare; None on the CPU.
        follower: takes part in the rounds of LocalSGD and DiLoCo while this rank waits; else None.
        has_begun: whether the first step has begun.
        epoch: the number of this rank's epoch, which the front end sets if it knows it.
        may_move: whether a barrier may change the parameters. It may not within a step, where autograd needs them.
    """

    writes: Writes | None = None
    buffers: FollowedBuffers | None = None
    lr_scaler: LearningRateScaler | None = None
    orthogonalizer: Orthogonalizer | None = None
    shared: SharedReplica | None = None
    placement: Placement | None = None
    follower: RoundFollower | None = None

    def __init__(self, run: BetweenSteps, scheme: Scheme, membership: Membership, refused: type[Exception]) -> None:
        self._run = run
        self._scheme = scheme
        self._membership = membership
        self._refused = refused
        self.has_begun = False
        self.epoch = 0
        self.may_move = True
        self._has_warned_of_momentum = False
        self._first_step: FirstStep | None = None
        self._thread: int | None = None  # that trains; other threads may train other replicas

    # -- the start ----------------------------------------------------------------------------------------------------

    def attach(self, exchange: Exchange, replica: Replica, activate: Callable[[], None]) -> None:
        """Create the checks and the options for an exchange. ``activate`` is called before the first step."""
        self.exchange = exchange
        self.replica = replica
        self._activate = activate
        self.copies = OptimizerCopies(replica)
        self.sizes = UpdateSizes(replica.parameters, self._membership.place.rank, exchange.gain)
        self._run.closing.callback(self.sizes.close)
        self._first_step = FirstStep(replica.module)
        self._membership.actions.register(FROM_DATA, self._copy_first_state)
        self._add_options(self._scheme, exchange, replica, self._membership)
        self._membership.train_with(self.follower or exchange, self._copy_postponed_state)
        self._thread = threading.get_ident()
        self._own_optimizers = OwnOptimizers(replica.module, replica.optimizers)
        hook = UpdateHook(self._before_update, None if self.lr_scaler is None else self.lr_scaler.watch)
        hook.switch(on=True)
        self._run.closing.callback(hook.switch, on=False)

    def _add_options(self, scheme: Scheme, exchange: Exchange, replica: Replica, membership: Membership) -> None:
        """Create what this run adds to a step. A run imports only the options that its arguments select."""
        run = self._run
        closing = run.closing
        if membership.elastic:
            from lightning_gossip.exchange.gossip.broken_links import reconnect_partners

            reconnect_partners(exchange, membership)
        if replica.adaptive_lr_scale != 1:
            self.lr_scaler = LearningRateScaler(
                scheme, exchange, replica, membership, lambda: self._thread == threading.get_ident()
            )
            closing.callback(self.lr_scaler.close)
        if replica.orthogonalize and run.exchanges:
            from lightning_gossip.exchange.orthogonalizer import Orthogonalizer

            self.orthogonalizer = Orthogonalizer(scheme, exchange, replica, membership, self.copies.optimizers)
        if run.ranks is not None and not replica.sharded:
            from lightning_gossip.exchange.shared_replica import SharedReplica

            self.shared = SharedReplica(exchange, replica, membership, run.ranks)
        if scheme.family == "rounds" and not scheme.is_adaptive:
            from lightning_gossip.exchange.rounds.follower import RoundFollower

            self.follower = RoundFollower(
                exchange, replica, membership, self.shared, lambda: self.may_move, self._call_between_steps
            )
        if replica.follows_buffers and membership.place.world_size > 1 and any(candidates(replica.module)):
            self.buffers = FollowedBuffers(scheme, exchange, replica, membership, run.untrained.note)
            closing.callback(self.buffers.close)
        if run.exchanges and is_on_one_gpu(replica):
            self.placement = Placement(scheme, exchange, replica, membership, self._keep_on)
            closing.enter_context(self.placement.growth)
        if replica.writes.is_on:  # the exchange or one of the options above asks it
            self.writes = replica.writes
        closing.callback(self.forget_writes)

    def start(self) -> None:
        """Start the exchange, which may wait for another rank's warm-up and replace the parameters."""
        if self.lr_scaler is not None:
            self.lr_scaler.start()
        self.exchange.start()
        if self._first_step is not None and self.exchange.step == 0:
            self._first_step.record_start()

    def begin_first(self) -> None:
        """Check the optimizers, and tell the other ranks that this one trains."""
        self._refuse(self.replica.optimizers())
        self._run.untrained.note()
        self.has_begun = True
        self._activate()
        self.sizes.start()

    def _refuse(self, optimizers: Iterable[Optimizer]) -> None:
        if why := refusal(self.replica.module, optimizers, self._membership.replica_size):
            raise self._refused(why)

    # -- a step -------------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Begin a step, before the forward pass."""
        self._run.averaging.kept = None
        self._thread = threading.get_ident()
        try:
            if not self.has_begun:
                self.begin_first()
            if self._first_step is not None:
                self._first_step.begin(self.exchange.step)
            self.may_move = False
            if self.placement is not None:
                self.placement.before_step()
            if self.writes is not None:
                self.writes.begin_step()
            if self.buffers is not None:
                self.buffers.before_step(self.epoch)
            with nullcontext() if self.shared is None else self.shared.beginning_step():
                self.call(self.exchange.begin_step)
                if self.orthogonalizer is not None:
                    self.orthogonalizer.begin_step()
        except DistNetworkError:
            with self._membership.coordinator.reaching_store():  # raises another error if the run's store is gone
                raise

    def _before_update(self, optimizer: Optimizer) -> None:
        """Prepare for an update by any optimizer of this process, after its backward pass."""
        if self.exchange.read_by_partners:
            self.exchange.before_update()
        is_elsewhere = self._thread != threading.get_ident()
        if is_elsewhere and optimizer not in self._own_optimizers:  # its thread must not touch this replica
            return
        if self.exchange.trained.is_watching:
            self.exchange.trained.before_update(optimizer)
        if self._first_step is not None:
            self._first_step.before_update(optimizer)
        if self.writes is not None:
            self.writes.before_update(optimizer)
        if is_elsewhere:  # the others take every optimizer for one of this replica
            return
        if self.placement is not None:
            self.placement.before_update(optimizer)
        if self.copies.before_update(optimizer):
            self._refuse([optimizer])
            self._check_momentum(optimizer)

    def end(self) -> None:
        """End a step, after the optimizer's update."""
        exchange = self.exchange
        self.copies.after_updates(exchange.step)
        try:
            if self._first_step is not None:
                self._end_first_step(self._first_step)
            with nullcontext() if self.shared is None else self.shared.copying():
                if self.orthogonalizer is not None and not exchange.overlap:
                    self.orthogonalizer.correct_if_due(exchange.current_step)
                self.call(exchange.end_step)
                if self.orthogonalizer is not None and exchange.overlap:
                    self.orthogonalizer.correct_if_due(exchange.step + 1)
            if self.replica.sharded and self._scheme.is_adaptive:
                self.replica.parameters()  # reshards on all ranks, not only on those that have applied a round
            if self.writes is not None:
                self.writes.end_step()
            if self.placement is not None:
                self.placement.after_step()
            self.may_move = True
        except DistNetworkError:
            with self._membership.coordinator.reaching_store():
                raise

    # -- what the step and the run call -------------------------------------------------------------------------------

    def initial_lr_scale(self) -> float:
        """Return the factor on the steps of the front end's adaptive optimizers; 1 if it has none."""
        scaler = self.lr_scaler
        return scaler.agreed_scale() if scaler is not None and scaler.has_optimizer() else 1.0

    def restore_rates(self) -> None:
        """Give the optimizers the script's learning rates back, in case an update has raised."""
        if self.lr_scaler is not None:
            self.lr_scaler.restore()

    def explain(self, error: BaseException) -> None:
        """Add a note to an error of this rank if an option may have caused it."""
        if self.placement is not None:
            self.placement.explain(error)

    @contextmanager
    def moving(self, moved: Moved) -> Iterator[Move]:
        """Return the context of each change of the parameters that neither an optimizer nor the script makes."""
        # parameters may have been unfrozen; this also finds the shards that FSDP2 has moved
        if self.replica.sharded and (why := sharding_refusal(self.replica.module)):
            raise self._refused(why)
        with ExitStack() as stack:
            move = Move()
            if self.orthogonalizer is not None:
                move = stack.enter_context(self.orthogonalizer.around_move(moved))
            if self.writes is not None:
                stack.enter_context(self.writes.by_exchange())
            before = self.sizes.sample()
            if self._first_step is not None:
                stack.enter_context(self._first_step.ignoring())
            stack.enter_context(self.copies.updating_copies(self.exchange.step))
            yield move
        self.sizes.note_move(before, self.exchange.step, getattr(self.exchange.stats, "partner", None))

    def call(self, method: Callable[[], None]) -> None:
        """Call a method of the exchange that may find a replica with NaN or infinite weights."""
        if self.orthogonalizer is None:
            method()
        else:
            self.orthogonalizer.call(method)

    def _call_between_steps(self, method: Callable[[], None]) -> None:
        self._run.averaging.kept = None
        self.call(method)

    def _check_momentum(self, optimizer: Optimizer) -> None:
        """Warn once, on the first rank. A scheduler such as ``OneCycleLR`` has set the momentum by the first update."""
        if self._has_warned_of_momentum or self._membership.place.rank != self._membership.members[0]:
            return
        momenta = momenta_of([optimizer])
        highest = max((momenta.get(id(p), 0.0) for p in self.replica.module.parameters()), default=0.0)
        if warning := self._scheme.momentum_warning(highest):
            self._has_warned_of_momentum = True
            log.warning(warning)

    def _keep_on(self, device: torch.device) -> None:
        if self.orthogonalizer is not None:
            self.orthogonalizer.keep_on(device)
        self.exchange.keep_on(device)

    def forget_writes(self) -> None:
        """Drop what is known of the optimizer's last updates, because the weights may have been replaced."""
        if self.writes is not None:
            self.writes.forget()
        if self.orthogonalizer is not None:
            self.orthogonalizer.forget_updates()

    def _end_first_step(self, first_step: FirstStep) -> None:
        if first_step.end(alone=self.exchange.trains_alone):
            self._copy_first_state()
        elif first_step.is_over:
            self._first_step = None

    def _copy_postponed_state(self) -> None:
        """Before a barrier ends Downpour's warm-up, share what the first batch has created with the waiting ranks."""
        if self._first_step is not None and self._first_step.is_postponed:
            self._copy_first_state()

    def _copy_first_state(self) -> None:
        """Continue from the state that rank 0's module created from its first batch."""
        if self._first_step is not None:
            self._first_step.close()
        self._run.restart_from_first(FROM_DATA)
