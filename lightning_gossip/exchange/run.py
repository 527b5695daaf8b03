"""One rank's part in a run, whoever owns the training loop: Lightning's Trainer, Hugging Face's, or the user.

::

    run = Run(scheme, membership)
    run.copy_first(module)                 # all replicas are equal
    run.begin(replica)
      run.begin_step() … run.end_step()    # around every optimizer step
      run.build(run.consensus, reason)     # before a validation or a checkpoint
    run.finish()                           # or run.fail(error)
    run.closing.close()
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import nn
from torch.distributed import DistNetworkError
from torch.optim import Optimizer

from lightning_gossip.exchange.consensus import Consensus
from lightning_gossip.exchange.consensus_context import ConsensusContext
from lightning_gossip.exchange.first_step import FROM_DATA, FirstStep
from lightning_gossip.exchange.interface import Exchange, Replica, Scheme
from lightning_gossip.exchange.models import rank_zeros, take
from lightning_gossip.exchange.shared_replica import NoExchange, SharedReplica
from lightning_gossip.exchange.updates import before_updates
from lightning_gossip.membership.membership import Membership
from lightning_gossip.membership.stop import RunStopped
from lightning_gossip.transport.replica_group import ReplicaGroup


class Run:
    """The membership of one rank, and the exchange of its replica once a training has begun.

    Args:
        scheme: how the replicas exchange.
        membership: of this rank.

    Attributes:
        ranks: the ranks that train this rank's replica; None if it trains alone.
        exchange: of this rank; before :meth:`begin` it only holds the step.
        consensus: builds the consensus model; None before :meth:`begin`.
        context: puts the consensus model into the module for Lightning's hooks; None if nothing does.
        built, distance: how often the consensus model was built, and the consensus distance at the last time.
        has_begun: whether the first step has begun.
        serves: whether this rank's state is being read for a joining rank; hooks must then not wait for other ranks.
        closing: releases everything, in reverse order.
    """

    _module: nn.Module

    def __init__(self, scheme: Scheme, membership: Membership) -> None:
        self.scheme, self.membership = scheme, membership
        self.ranks: ReplicaGroup | None = None
        self.exchange: Exchange = NoExchange()
        self.consensus: Consensus | None = None
        self.context: ConsensusContext | None = None
        self.built = 0
        self.distance: float | None = None
        self.has_begun = self.serves = False
        self.closing = ExitStack()
        self.closing.callback(membership.close)  # closed last: others read there why this one ended
        self._first_step: FirstStep | None = None
        self._shared: SharedReplica | None = None

    # -- the start ----------------------------------------------------------------------------------------------------

    def copy_first(self, module: nn.Module) -> None:
        """Copy the parameters and buffers of the first member into ``module``; a collective."""
        take(module, self.membership.collective("rank 0's parameters", partial(rank_zeros, module)))

    def begin(self, replica: Replica, activate: Callable[[], None]) -> None:
        """Create the exchange of a training; ``activate`` is called before its first step."""
        self._module, self._activate = replica.module, activate
        exchanges = self.ranks is None or self.ranks.is_first
        exchange = self.scheme.make_exchange(replica, self.membership) if exchanges else NoExchange()
        self.exchange = self.membership.exchange = exchange
        self.closing.callback(exchange.close)
        if self.ranks is not None:
            self._shared = SharedReplica(exchange, replica, self.ranks, self.membership)
        self.consensus = exchange.consensus(replica.module)
        self._first_step = FirstStep(replica.module)
        self.closing.callback(self._first_step.close)
        self.membership.actions[FROM_DATA] = self._take_first_state
        if exchange.read_by_partners:
            self.closing.callback(before_updates(self._before_update))

    def begin_first_step(self) -> None:
        """Take part in the training from now on."""
        self.has_begun = True
        self._activate()

    # -- a step -------------------------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Begin a step, before the forward pass."""
        try:
            if not self.has_begun:
                self.begin_first_step()
            if self._first_step is not None:
                self._first_step.begin(self.exchange.step)
            (self._shared or self.exchange).begin_step()
        except DistNetworkError:
            with self.membership.coordinator.reaching_store():  # raises another error if the run's store is gone
                raise

    def _before_update(self, optimizer: Optimizer) -> None:
        self.exchange.before_update()

    def end_step(self) -> None:
        """End a step, after the optimizer's update."""
        try:
            if self._first_step is not None:
                if self._first_step.end(alone=self.exchange.trains_alone):
                    self._take_first_state()
                elif self._first_step.is_over:
                    self._first_step = None
            (self._shared or self.exchange).end_step()
        except DistNetworkError:
            with self.membership.coordinator.reaching_store():
                raise

    def _take_first_state(self) -> None:
        """Continue from the state that rank 0's module created from its first batch."""
        if self._first_step is not None:
            self._first_step.close()
        self.restart_from_first(FROM_DATA)

    # -- between two steps, on all ranks ------------------------------------------------------------------------------

    def restart_from_first(self, reason: str) -> None:
        """Discard exchanges in flight, and continue from the module of the first member."""
        self.membership.barrier(reason)
        self.exchange.discard()
        self.copy_first(self._module)
        self.exchange.restart()

    def build(self, consensus: Consensus, reason: str) -> float:
        """Build a consensus model, which can then be entered or adopted, and return the consensus distance."""
        consensus.prepare()
        distance = self.membership.collective(f"consensus for {reason}", consensus.build)
        if consensus is self.consensus:
            self.distance, self.built = distance, self.built + 1
        return distance

    def state_dict(self) -> dict[str, Any]:
        """Return the state that this rank needs to continue, beside those of its module and optimizers."""
        return self.exchange.state_dict()

    def state_to_join(self) -> dict[str, Any]:
        """Return the state with which a joining rank starts; called on its donor alone."""
        return self.exchange.state_to_join()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of :meth:`state_dict` or :meth:`state_to_join`."""
        self.exchange.load_state_dict(dict(state))

    # -- the end ------------------------------------------------------------------------------------------------------

    def finish(self) -> None:
        """Apply the exchanges in flight."""
        (self._shared or self.exchange).finish()

    def fail(self, error: BaseException, signal: str | None = None, for_all: bool = False) -> bool:
        """Tell the others why this rank ends, unless the cause came from one of them; return whether they continue.

        Args:
            error: the exception on which this rank ends.
            signal: name of the signal that it stands for.
            for_all: whether the run ends with this rank, though it could continue.
        """
        self.membership.failed = True
        if isinstance(error, RunStopped):
            return False
        cause = f"it received {signal}" if signal else f"{type(error).__name__}: {error}"
        for_all = for_all or getattr(error, "ends_run", False)
        return self.membership.fail(signal or "error", cause, getattr(error, "partner", -1), for_all)
