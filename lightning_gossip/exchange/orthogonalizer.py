"""Applies :mod:`~lightning_gossip.rules.orthogonal` to a replica during a run (``orthogonalize``).

The update U is never accumulated, because that would touch every weight in every step. Instead, each matrix has an
*origin*, with U = θ − origin. Changes that do not come from a training step are kept out of U:

* An exchange moves the origin together with the weights.
* A matrix that is overwritten between two steps (:mod:`~lightning_gossip.replica.writes.record`), or healed,
  starts again with U = 0.
"""

import logging
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_gossip.exchange.interface import Exchange, Replica, Scheme
from lightning_gossip.exchange.outer_state import for_saving
from lightning_gossip.exchange.stats import NotFinite
from lightning_gossip.host.attributes import changed
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.replica.momenta import momenta_of
from lightning_gossip.replica.origins import MoveWithOrigins, Origins
from lightning_gossip.replica.sharding import local, whole
from lightning_gossip.replica.snapshots.chunks import alone_in_storage, chunk_size, host_copy
from lightning_gossip.replica.snapshots.host_copies import overlapped, stacked_on, to_host
from lightning_gossip.replica.updates import Move, Moved
from lightning_gossip.rules import orthogonal
from lightning_gossip.rules.mixing import is_finite

log = logging.getLogger(__name__)


class _Block(NamedTuple):
    """Views of one block of a matrix, and its state of the damping."""

    weight: Tensor
    origin: Tensor
    damping: Tensor


class Orthogonalizer:
    """Orthogonalizes a replica's updates. Each shard of a sharded matrix is orthogonalized separately.

    Args:
        optimizers: returns the optimizers that have updated the replica.
    """

    def __init__(
        self,
        scheme: Scheme,
        exchange: Exchange,
        replica: Replica,
        membership: Membership,
        optimizers: Callable[[], Sequence[Optimizer]],
    ) -> None:
        self._exchange = exchange
        self._replica = replica
        self._membership = membership
        self._optimizers = optimizers
        self._gain = replica.orthogonalize
        self._timing = scheme.orthogonalize_timing() or {}
        self._outer_momentum = scheme.as_json().get("outer_momentum", 0.0)
        self._parameters: dict[str, Tensor] = {}
        self._origins = Origins(replica.device)
        self._damping: dict[str, Tensor] = {}  # by block, in host memory
        self._is_correcting = False
        self._edits = replica.writes.reader(compares_whole=True)
        self._restarted: set[str] = set()  # since the last correction
        self._warned: set[str] = set()

    @property
    def gain(self) -> float:
        """The current g: the argument, or for True one derived from the scheme and the number of replicas."""
        replicas = len(self._membership.coordinator.members) // self._membership.replica_size
        return orthogonal.default_gain(replicas, self._outer_momentum) if self._gain is True else self._gain

    def begin_step(self) -> None:
        """Start again with the matrices that the script has overwritten."""
        if self._edits.writes:
            self._restart_overwritten(self._edits.writes)
            self._edits.writes.clear()
        if not self._parameters:
            self._track_trained()

    def correct_if_due(self, step: int) -> None:
        """Apply the rule if the snapshot of ``step``, which comes next, is due to send its result."""
        if not orthogonal.is_due(step, **self._timing):
            return
        self._track_trained()
        # writes through `.data` show only in the sample, for which a device is not awaited in every step
        self._restart_overwritten(self._edits.find(self._parameters) - self._restarted)
        self._edits.names.clear()
        self._restarted.clear()
        self._orthogonalize(step)

    @contextmanager
    def around_move(self, moved: Moved) -> Iterator[Move]:
        """Keep the changes of the weights in this context out of U."""
        if self._is_correcting:  # all origins are set afterwards
            yield Move()
            return
        move = MoveWithOrigins(self._origins, self._weights(), moved or {})
        if moved is None:  # anything may change, so the origins hold −U meanwhile
            self._origins.add(self._weights(), -1)
        try:
            yield move if move.has_origins else Move()
        finally:
            if moved is None:
                self._origins.add(self._weights(), 1)

    def keep_on(self, device: torch.device) -> None:
        """Keep the origins in the memory of ``device`` from now on."""
        self._origins.keep_on(device)

    def forget_updates(self) -> None:
        """Release the origins. The next step starts with U = 0."""
        self._parameters = {}
        self._origins.arrange({})

    def state_dict(self) -> dict[str, Any]:
        """Return the origins, hashes of the weights to which they belong, and the state of the damping."""
        self._replica.writes.before_swap()
        origins = {name: alone_in_storage(o) if o.is_cpu else o for name, o in self._origins.by_name().items()}
        return {
            "origins": for_saving(origins),
            "hashes": dict(self._replica.writes.hashes),
            "damping": for_saving(self._damping),
            "edits": self._edits.state_dict(),
            "restarted": sorted(self._restarted),
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`. From an empty one, as on a rank that rejoins, U starts at 0."""
        self.forget_updates()
        self._damping = {key: host_copy(value) for key, value in state.get("damping", {}).items()}
        self._edits.load_state_dict(state.get("edits", {}))
        self._restarted = set(state.get("restarted", ()))
        if state:
            self._parameters = {n: whole(p) for n, p in self._replica.parameters().items() if n in state["origins"]}
            saved = {name: state["origins"][name] for name in self._parameters}
            self._origins.arrange(saved)
            self._origins.set_to(saved)
            self._replica.writes.hashes = dict(state["hashes"])

    def call(self, method: Callable[[], None]) -> None:
        """Call a method of the exchange that may find a replica with NaN or infinite weights."""
        healed = self._exchange.stats.healed
        try:
            method()
        except NotFinite as error:
            error.advising(self._advice())
            raise
        if self._exchange.stats.healed > healed:
            self.forget_updates()
            self._warn_of_divergence()

    def _track_trained(self) -> None:
        """Keep an origin for exactly the matrices that optimizers train now."""
        trained = self._exchange.trained
        weights = {n: p for n, p in self._replica.parameters().items() if p.requires_grad or n in trained.names}
        unowned = trained.without_optimizer(weights)
        current = {n: whole(p) for n, p in weights.items() if n not in unowned and orthogonal.is_matrix(p)}
        new = [name for name, p in current.items() if self._parameters.get(name) is not p]
        self._parameters = current
        self._restart(new)

    def _weights(self) -> dict[str, Tensor]:
        return {name: local(p) for name, p in self._parameters.items()}

    def _restart(self, names: Iterable[str]) -> None:
        weights = self._weights()
        self._origins.arrange(weights)
        self._origins.set_to({name: weights[name] for name in names})

    def _restart_overwritten(self, written: Container[str]) -> None:
        if overwritten := [name for name in self._parameters if name in written]:
            self._restart(overwritten)
            self._restarted.update(overwritten)
            self._warn_once(
                "Parameter '%s' was changed between two steps, so `orthogonalize` skips its updates before that change."
                " This is harmless unless it happens after most steps.",
                overwritten[0],
            )

    @torch.no_grad()
    def _orthogonalize(self, step: int) -> None:
        device = self._replica.device
        finite = list[bool]()
        # `moving` also updates the optimizers' own copies of the weights
        moving = self._replica.moving(None)
        with changed(self, _is_correcting=True), moving, torch.autocast(device.type, enabled=False), overlapped():
            for factor, blocks in self._stacks():
                self._correct(blocks, step, factor, finite)
        self._origins.set_to(self._weights())
        if not all(finite):
            self._warn_of_divergence()

    def _stacks(self) -> Iterator[tuple[float, list[_Block]]]:
        """Yield the blocks that are corrected together, with the factor for their optimizer's momentum."""
        momenta = momenta_of(self._optimizers())
        origins = self._origins.by_name()
        heaviest = max(momenta.values(), default=0.0)  # for a parameter whose optimizer updates a float32 copy of it
        alike: dict[tuple[float, torch.device, torch.dtype, torch.Size], list[_Block]] = {}
        for name, p in self._parameters.items():
            weight = local(p)
            origin = origins[name]
            factor = self._factor_for(momenta.get(id(p), heaviest))
            for index, where in enumerate(orthogonal.blocks(origin.shape)):
                if (key := f"{name}/{tuple(origin.shape)}/{index}") not in self._damping:
                    self._damping[key] = orthogonal.initial_damping(origin[where])
                block = _Block(weight[where], origin[where], self._damping[key])
                alike.setdefault((factor, weight.device, weight.dtype, block.origin.shape), []).append(block)
        for (factor, *_), blocks in alike.items():
            count = _at_once(blocks[0])
            for first in range(0, len(blocks), count):
                yield factor, blocks[first : first + count]

    def _correct(self, blocks: Sequence[_Block], step: int, factor: float, finite: list[bool]) -> None:
        """Apply the rule to blocks of one shape. By the end of ``overlapped``, ``finite`` has an entry for them."""

        def keep(states: Tensor) -> None:
            torch._foreach_copy_(dampings, states.unbind())
            finite.append(is_finite(states))  # NaN spreads to all of a correction, and so to its sample

        weights, origins, dampings = zip(*blocks, strict=True)
        device = weights[0].device
        updates = _updates(weights, origins)
        states = stacked_on(device, dampings).to(updates.dtype)
        changes = orthogonal.damp(orthogonal.corrections(updates, self.gain, step), updates, states)
        torch._foreach_add_(weights, changes.unbind(), alpha=factor)
        to_host(states, keep)

    def _factor_for(self, momentum: float) -> float:
        if (factor := orthogonal.momentum_factor(momentum)) < 1:
            self._warn_once(
                "`orthogonalize` would overshoot with the optimizer's momentum of %g, so it runs at %.2g%% of its"
                " strength. Use a momentum of at most %g to benefit from it.",
                *(momentum, 100 * factor, orthogonal.HEAVY_MOMENTUM),
            )
        return factor

    def _advice(self) -> str:
        return f"`orthogonalize` is a likely cause: set it to a gain below {self.gain:.3g}, or lower the learning rate"

    def _warn_of_divergence(self) -> None:
        self._warn_once("This replica has diverged by step %d. %s.", self._exchange.step, self._advice())

    def _warn_once(self, message: str, *values: object) -> None:
        if message not in self._warned:
            self._warned.add(message)
            log.warning(message, *values)


def _updates(weights: Sequence[Tensor], origins: Sequence[Tensor]) -> Tensor:
    """Return the stack of the blocks' U on their device, without the updates of outliers."""
    stack = torch.stack(list(weights))
    is_there = origins[0].device == stack.device
    updates = torch.stack(list(origins)).contiguous() if is_there else stacked_on(stack.device, origins)
    return orthogonal.clear_outliers(torch.sub(stack, updates, out=updates), stack)


def _at_once(block: _Block) -> int:
    """Return how many such blocks fit into the CPU's cache, or into 40 MB of a GPU."""
    origin, device = block.origin, block.weight.device
    short = min(len(origin), origin.numel() // len(origin))
    # the update and two iterates, the Gram matrix and its polynomial, and the damping's samples
    nbytes = (3 * origin.numel() + 2 * short**2 + 2 * len(block.damping)) * origin.itemsize
    return max(1, (4 if device.type == "cpu" else 40) * chunk_size(device) // nbytes)
