"""Applies :mod:`~lightning_gossip.rules.adaptive_lr` to the optimizers of a replica (``adaptive_lr_scale``).

The parameter groups hold the scaled values only during the update itself: after the optimizer's pre-hooks and its
closure, and before its post-hooks. Schedulers, loggers and checkpoints therefore see the script's own values.
"""

import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from lightning_gossip.exchange.interface import Exchange, Replica, Scheme
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.replica.comparison import ignored_names
from lightning_gossip.replica.updates import Arguments, around_closure
from lightning_gossip.rules import adaptive_lr

log = logging.getLogger(__name__)


class _Scaled(NamedTuple):
    """An entry of a parameter group, with the script's value and the one that replaces it."""

    group: dict[str, Any]
    key: str
    own: Any
    scaled: Any


class _ScaledOptimizer:
    """The hooks of one adaptive optimizer."""

    def __init__(self, optimizer: Optimizer, scale: Callable[[], float]) -> None:
        self._scale = scale
        self._name = type(optimizer).__name__
        self._decouples = adaptive_lr.always_decouples(optimizer)
        self._entries: list[_Scaled] = []
        self._sets_own_rate = False
        self._before = optimizer.register_step_pre_hook(self._before_step)
        self._after = optimizer.register_step_post_hook(self._after_step)
        _move(self._after, last=False)

    def follow_other_hooks(self) -> None:
        """Run after the pre-hooks that the script has registered so far."""
        _move(self._before, last=True)

    def restore(self) -> None:
        """Put the script's values back."""
        while self._entries:
            entry = self._entries.pop()
            if entry.group[entry.key] is entry.scaled:
                entry.group[entry.key] = entry.own
            else:
                self._give_up(entry)

    def remove(self) -> None:
        """Leave the optimizer as the script has made it."""
        self.restore()
        self._before.remove()
        self._after.remove()

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
        return around_closure(partial(self._apply, optimizer), args, kwargs)

    def _apply(self, optimizer: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
        """Scale the groups after the ``closure``, and return its result."""
        self.restore()  # the last update may have raised, or a subclass calls its closure twice
        result = None if closure is None else closure()
        scale = self._scale()
        if scale != 1 and not self._entries and not self._sets_own_rate:
            for group in optimizer.param_groups:
                for key, value in adaptive_lr.scaled_settings(group, scale, self._decouples).items():
                    self._entries.append(_Scaled(group, key, group[key], value))
                    group[key] = value
        return result

    def _give_up(self, entry: _Scaled) -> None:
        """Take the factor out of a value that the script has changed during the update, and stop scaling.

        If the script has not derived that value from the scaled one, scaling it again would be wrong in every step.
        """
        if entry.scaled:
            entry.group[entry.key] = entry.group[entry.key] * (entry.own / entry.scaled)
        if not self._sets_own_rate:
            log.warning(
                "`%s` of %s was changed within `step()`, while it was scaled. The factor is taken out of the new value,"
                " and no longer applies. Change it between steps, as a scheduler does, or pass `adaptive_lr_scale=1`.",
                entry.key,
                self._name,
            )
        self._sets_own_rate = True

    def _after_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self.restore()


def _move(hook: RemovableHandle, last: bool) -> None:
    """Make a hook the last or the first of its kind."""
    hooks: Any = hook.hooks_dict_ref()
    hooks.move_to_end(hook.id, last)


class LearningRateScaler:
    """Scales the steps of the adaptive optimizers that train a replica.

    Args:
        resumes_unscaled: returns whether the run continues one of a release that had no such factor.
    """

    def __init__(
        self,
        scheme: Scheme,
        exchange: Exchange,
        replica: Replica,
        membership: Membership,
        resumes_unscaled: Callable[[], bool],
    ) -> None:
        self._exchange = exchange
        self._replica = replica
        self._membership = membership
        self._resumes_unscaled = resumes_unscaled
        self._amplification = math.inf if replica.orthogonalize else scheme.amplification  # it has its own gain
        self._seen: WeakKeyDictionary[Optimizer, _ScaledOptimizer | None] = WeakKeyDictionary()
        self._has_announced = False

    def scale(self) -> float:
        """Return the factor for the replicas that train now."""
        if self._membership.replica_size > 1:  # its ranks learn of a loss at different steps, but must step alike
            return self.agreed_scale()
        return self._scale_of(1 if self._exchange.trains_alone else len(self._membership.coordinator.members))

    def agreed_scale(self) -> float:
        """Return the factor for the replicas of the start, or of the last barrier, after any warm-up."""
        return self._scale_of(len(self._membership.members) // self._membership.replica_size)

    def has_optimizer(self) -> bool:
        """Whether the factor applies to one of the optimizers that the front end knows."""
        return any(map(self._applies_to, self._replica.optimizers()))

    def watch(self, optimizer: Optimizer) -> None:
        """Scale this optimizer from now on, if that applies to it; called before its own hooks."""
        if optimizer not in self._seen:
            self._seen[optimizer] = self._add(optimizer) if self._applies_to(optimizer) else None
        if (scaled := self._seen[optimizer]) is not None:
            scaled.follow_other_hooks()

    def restore(self) -> None:
        """Put the script's values back after an update that has raised."""
        for scaled in filter(None, self._seen.values()):
            scaled.restore()

    def close(self) -> None:
        """Remove the hooks."""
        for scaled in filter(None, self._seen.values()):
            scaled.remove()
        self._seen.clear()

    def _applies_to(self, optimizer: Optimizer) -> bool:
        """Whether an optimizer is adaptive, and trains the replica, not a tensor of this rank such as a latent code."""
        if not adaptive_lr.is_adaptive(optimizer):
            return False
        module = self._replica.module
        updated = {id(p) for group in optimizer.param_groups for p in group["params"]}
        names = {name for name, p in module.named_parameters() if id(p) in updated}
        if names:
            return not names <= ignored_names(module)
        return optimizer in self._replica.optimizers()  # it updates copies, such as float32 ones of bfloat16 weights

    def _scale_of(self, replicas: int) -> float:
        given = self._replica.adaptive_lr_scale
        return adaptive_lr.default_scale(replicas, self._amplification) if given == "auto" else given

    def _add(self, optimizer: Optimizer) -> _ScaledOptimizer:
        membership = self._membership
        if not self._has_announced and membership.place.rank == membership.members[0]:
            self._announce(type(optimizer).__name__)
        self._has_announced = True
        return _ScaledOptimizer(optimizer, self.scale)

    def _announce(self, name: str) -> None:
        scale = self.agreed_scale()
        if scale == 1:
            return
        is_default = self._replica.adaptive_lr_scale == "auto"
        why = "so that the replicas learn as fast as DDP" if is_default else "as you have set"
        self._replica.announce(
            f"{name}'s steps are multiplied by {scale:.3g}, {why}. `adaptive_lr_scale=1` turns that off."
        )
        if is_default and self._resumes_unscaled():
            log.warning(
                "The checkpoint was written by a release that did not scale %s's steps. To continue as before, pass"
                " `adaptive_lr_scale=1`.",
                name,
            )
