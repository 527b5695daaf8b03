"""State of a shard: its part of the parameters θ̃, and the effect of pushes on it. Links are not used here.

Dean et al., "Large Scale Distributed Deep Networks" (2012), §4.1.
"""

import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from lightning_gossip.parameter_server.protocol import DTYPES, Answer, ProtocolError, Setup, require
from lightning_gossip.replica.tensors import digest
from lightning_gossip.rules.push_shares import PushShares

_DROPPED = "was dropped: the run continues without it"


@dataclass
class ShardState:
    """Complete state of a shard, from which another shard can continue.

    Attributes:
        version: number of updates.
        pushes: number of updates by each worker, by worker number.
        parameters: a 1-D tensor per segment.
        optimizer: state of the server optimizer by name, per segment; None before its first step.
    """

    version: int
    pushes: dict[int, int]
    parameters: list[Tensor]
    optimizer: list[dict[str, Tensor]] | None

    @property
    def tensors(self) -> list[Tensor]:
        """All tensors, in the order in which they are sent."""
        return [*self.parameters, *(tensor for state in self.optimizer or () for _, tensor in sorted(state.items()))]


class Shard:
    """One shard. All methods are thread-safe, and updates are atomic.

    Args:
        setup: configuration that all workers have in common.
    """

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.lock = threading.Lock()
        self.training = 0
        self.version = 0
        self.ready = False
        self.pushes: Counter[int] = Counter()
        self.dropped: set[int] = set()  # worker numbers
        self._latest = list(range(setup.workers))  # highest known worker number of each rank
        self._parameters: list[Tensor] = []
        self._optimizer: torch.optim.Optimizer | None = None
        self._stepped = False
        self._shares = PushShares(setup.workers)
        self._assigned: list[bytes] = []  # hashes of the last assignment
        self._assigners: set[int] = set()  # the workers that have sent it

    @property
    def lead(self) -> int:
        """Number of the leader, which starts trainings and warms up: the lowest that is not dropped."""
        return min(self.workers, default=0)

    @property
    def workers(self) -> set[int]:
        """The numbers of the workers that are not dropped, connected or not; at most one per rank."""
        return set(self._latest).difference(self.dropped)

    def welcome(self, worker: int) -> None:
        """Accept ``worker``; it replaces the previous process of its rank.

        Raises:
            ProtocolError: if it was dropped, or a later process of its rank is known.
        """
        with self.lock:
            is_replaced = worker < self._latest[worker % self.setup.workers]
            require(not (is_replaced or worker in self.dropped), f"{self.setup.name_of(worker)} {_DROPPED}")
            self._register(worker)

    def drop(self, worker: int) -> None:
        """Ignore ``worker`` and earlier processes of its rank from now on; their pushes stay."""
        with self.lock:
            self._register(worker)
            if worker not in self.dropped:  # every remaining worker reports the loss
                self._shares.restart()  # beside a fast worker, the window held too few of the others' steps
            self.dropped.add(worker)

    def initialise(self, training: int, parameters: Sequence[Tensor], ready: bool, worker: int = 0) -> Answer:
        """Start a training from ``parameters`` (a 1-D tensor per segment), without copying them.

        Args:
            training: number of the training, one more than that of the last one.
            parameters: parameters of the leader.
            ready: whether the other workers may begin at once.
            worker: number of the worker that sent the request.

        Raises:
            ProtocolError: if ``training`` is not the next number, or ``worker`` is not the leader.
        """
        return self.load(training, ShardState(0, {}, list(parameters), None), ready, worker)

    def load(self, training: int, state: ShardState, ready: bool, worker: int = 0) -> Answer:
        """Start a training from ``state``, without copying it; see :meth:`initialise`."""
        with self.lock:
            self._check_leader(worker)
            require(training == self.training + 1, f"training {training} cannot follow training {self.training}")
            pairs = zip(state.parameters, self.setup.held.dtypes, strict=True)
            self._parameters = [p.to(DTYPES[dtype]).requires_grad_() for p, dtype in pairs]
            optimizer = self.setup.optimizer
            self._optimizer = None if optimizer is None else optimizer.build(self._parameters)
            if self._optimizer is not None and state.optimizer is not None:
                for parameter, tensors in zip(self._parameters, state.optimizer, strict=True):
                    self._optimizer.state[parameter] = dict(tensors)
            self._stepped = state.optimizer is not None
            self.pushes = Counter(state.pushes)
            self.version = state.version
            self._shares = PushShares(self.setup.workers)  # not saved: a resumed run may have other speeds
            self._assigned = []
            self.training, self.ready = training, ready
            return self._position(0)

    def begin_all(self, training: int, worker: int = 0) -> Answer:
        """End the warm-up: workers other than the leader may begin."""
        with self.lock:
            self._check(training)
            self._check_leader(worker)
            self.ready = True
            return self._position(0)

    def push(self, worker: int, training: int, delta: Sequence[Tensor], steps: int = 1) -> Answer:
        """Apply an update.

        Args:
            worker: number of the worker that made it.
            training: number of the training to which it belongs.
            delta: a 1-D tensor per segment. It may be overwritten.
            steps: number of steps whose updates it contains.

        Returns:
            The version that results, and the number of updates by other workers so far.

        Raises:
            ProtocolError: if the shard is not initialised, another worker warms up, or ``worker`` was dropped.
        """
        return self.push_for_share(worker, training, delta, steps)[0]

    def push_for_share(self, worker: int, training: int, delta: Sequence[Tensor], steps: int) -> tuple[Answer, float]:
        """Do what :meth:`push` does, and also return the weight that the update got in a mean."""
        with self.lock:
            share = self._update(worker, training, delta, steps)
            return self._position(worker), share

    def pull(self, worker: int, training: int, out: Sequence[Tensor]) -> Answer:
        """Copy the parameters to ``out`` and return their version.

        Raises:
            ProtocolError: if the shard is not initialised.
        """
        with self.lock:
            self._check(training)
            self._read(out)
            return self._position(worker)

    def push_pull(self, worker: int, training: int, delta: Sequence[Tensor], steps: int = 1) -> Answer:
        """Apply an update, and copy the resulting parameters to ``delta``; see :meth:`push`."""
        with self.lock:
            self._update(worker, training, delta, steps)
            self._read(delta)
            return self._position(worker)

    def assign(self, worker: int, training: int, values: Sequence[Tensor]) -> None:
        """Replace the parameters by ``values``, except where these are NaN.

        Usually all workers make the same edit. Only the first one counts, so that the others do not erase its pushes.

        Raises:
            ProtocolError: as :meth:`push`.
        """
        hashes = list(map(digest, values))
        with self.lock:
            self._check_writer(worker, training)
            if hashes != self._assigned or worker in self._assigners:
                self._assigned = hashes
                self._assigners.clear()
                for parameter, part in zip(self._parameters, values, strict=True):
                    parameter.detach().copy_(torch.where(part.isnan(), parameter.detach(), part))
                self.version += 1
                self.pushes[worker] += 1
            self._assigners.add(worker)

    def pause(self, worker: int) -> None:
        """Record for the weights of ``reduction="mean"`` that ``worker`` begins to wait."""
        with self.lock:
            if worker not in self.dropped:
                self._shares.pause(worker % self.setup.workers, self._active_ranks())

    def resume(self, worker: int) -> None:
        """Record that ``worker`` has joined, or that its wait has ended."""
        with self.lock:
            if worker not in self.dropped:
                self._shares.resume(worker % self.setup.workers, self._active_ranks())

    def position(self, worker: int) -> Answer:
        """Return the shard's version and the number of updates by workers other than ``worker``."""
        with self.lock:
            return self._position(worker)

    def save(self, training: int) -> ShardState:
        """Return a copy of the state.

        Raises:
            ProtocolError: if the shard is not initialised.
        """
        with self.lock:
            self._check(training)
            parameters = [p.detach().clone() for p in self._parameters]
            optimizer = None
            if self._optimizer is not None and self._stepped:
                states: list[Mapping[str, Tensor]] = [self._optimizer.state[p] for p in self._parameters]
                optimizer = [{name: state[name].clone() for name in sorted(state)} for state in states]
            return ShardState(self.version, dict(self.pushes), parameters, optimizer)

    # -- internals; callers hold the lock -------------------------------------------------------------------------

    def _register(self, worker: int) -> None:
        rank = worker % self.setup.workers
        if worker > self._latest[rank]:
            self.dropped.add(self._latest[rank])
            self._latest[rank] = worker

    def _check(self, training: int) -> None:
        require(self.training > 0, "the shard is not initialised yet")
        require(training == self.training, f"training {training} is not running; the current one is {self.training}")

    def _check_leader(self, worker: int) -> None:
        name, lead = self.setup.name_of, self.lead
        require(worker == lead, f"{name(worker)} sent a request that only {name(lead)} may send")

    def _position(self, worker: int) -> Answer:
        return Answer(self.version, self.version - self.pushes[worker])

    def _check_writer(self, worker: int, training: int) -> None:
        self._check(training)
        name = self.setup.name_of
        require(worker not in self.dropped, f"{name(worker)} {_DROPPED}")
        if not self.ready:
            lead = self.lead
            if worker != lead:
                raise ProtocolError(f"{name(worker)} sent a push during the warm-up of {name(lead)}")

    def _update(self, worker: int, training: int, delta: Sequence[Tensor], steps: int) -> float:
        self._check_writer(worker, training)
        parameters = [parameter.detach() for parameter in self._parameters]
        delta = [part.to(parameter.dtype) for part, parameter in zip(delta, parameters, strict=True)]
        share = self._weigh(worker, delta, steps) if self.ready else 1.0  # until then, the leader trains alone
        if self._optimizer is None:
            torch._foreach_add_(parameters, list(delta))
        else:
            means = list(map(torch.add, self._averaged(parameters), self._averaged(delta), strict=True))
            for parameter, part in zip(self._parameters, delta, strict=True):
                parameter.grad = part.neg_()  # optimizers subtract the gradient
            self._optimizer.step()
            self._optimizer.zero_grad(set_to_none=True)
            self._stepped = True
            for part, mean in zip(self._averaged(parameters), means, strict=True):
                part.copy_(mean)
        self.version += 1
        self.pushes[worker] += 1
        return share

    def _active_ranks(self) -> set[int]:
        """Return the workers' ranks. Steps count by rank, so that a restarted worker continues its predecessor's."""
        return {number % self.setup.workers for number in self.workers}

    def _weigh(self, worker: int, delta: Sequence[Tensor], steps: int) -> float:
        """Scale the parts of an update that are averaged over the workers; return the weight of the rest."""
        if self.setup.reduction == "mean":
            share = self._shares.add(worker % self.setup.workers, self._active_ranks(), steps)
            torch._foreach_mul_(list(delta), share)
            return share
        for change in self._averaged(delta):
            change.div_(len(self.workers))
        return 1.0

    def _averaged(self, parts: Sequence[Tensor]) -> list[Tensor]:
        return [part[len(part) - count :] for part, count in zip(parts, self.setup.averaged, strict=False)]

    def _read(self, out: Sequence[Tensor]) -> None:
        for parameter, part in zip(self._parameters, out, strict=True):
            part.copy_(parameter.detach())
