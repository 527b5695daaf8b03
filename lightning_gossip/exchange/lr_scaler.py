"""Applies :mod:`~lightning_gossip.rules.adaptive_lr` to the optimizers of a replica (``adaptive_lr_scale``).

The parameter groups hold the scaled values only during the update itself: after the optimizer's pre-hooks and its
closure, and before its post-hooks. Schedulers, loggers and checkpoints therefore see the script's own values.

An optimizer within whose update another one steps is a wrapper. It leaves the factor to that one from then on.
"""

import logging
import math
import operator
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch.nn.parameter import is_lazy
from torch.optim import Optimizer

from lightning_gossip.exchange.interface import Exchange, Replica, Scheme
from lightning_gossip.exchange.optimizer_copies import rounded
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.replica.comparison import ignored_names
from lightning_gossip.replica.sharding import local, whole
from lightning_gossip.replica.updates import Arguments, around_closure, parameter_ids
from lightning_gossip.rules import adaptive_lr
from lightning_gossip.rules.optimizer_kinds import Kind, groups_of_held, has_torchs_step, kind_of

log = logging.getLogger(__name__)


class _Scaled(NamedTuple):
    """An entry of a parameter group, with the script's value and the one that replaces it."""

    group: dict[str, Any]
    key: str
    own: Any
    scaled: Any


class _ScaledOptimizer:
    """The hooks of one optimizer. They stay out of the graph of a compiled ``step``.

    Args:
        originals: the ids of the parameters of which the optimizer trains copies.
    """

    def __init__(self, optimizer: Optimizer, scaler: LearningRateScaler, originals: set[int]) -> None:
        self.powers: list[adaptive_lr.Powers] = []  # by group
        self.is_wrapper = False  # whether another optimizer of the replica has stepped within an update
        self._scaler = scaler
        self._updating = scaler.updating
        self._originals = originals
        self._has_updated = False
        self._name = type(optimizer).__name__
        self._may_rise = adaptive_lr.may_rise(optimizer)
        self._entries: list[_Scaled] = []
        self._sets_own_rate = False
        self._is_scaled_outside = False  # whether a wrapper has scaled the current step
        self._call_untraced = torch.compiler.disable(operator.call)
        self._before: Any = optimizer.register_step_pre_hook(self._before_step)
        self._after = optimizer.register_step_post_hook(partial(self._call_untraced, self.restore))
        post_hooks: Any = self._after.hooks_dict_ref()
        post_hooks.move_to_end(self._after.id, last=False)

    def follow_other_hooks(self) -> None:
        """Run after the pre-hooks that the script has registered so far."""
        self._before.hooks_dict_ref().move_to_end(self._before.id)

    def restore(self, updated: Optimizer | None = None, *_hook_arguments: Any) -> None:
        """Put the script's values back. As a hook, it gets the optimizer that has ``updated`` its parameters."""
        self._updating.pop(self, None)
        while self._entries:
            entry = self._entries.pop()
            if entry.group[entry.key] is entry.scaled:
                entry.group[entry.key] = entry.own
            else:
                self._give_up(entry)
        if updated is not None and not self._has_updated:
            self._has_updated = True
            self._scaler.announce(updated, any(self.powers), self.is_wrapper)

    def remove(self) -> None:
        """Leave the optimizer as the script has made it."""
        self.restore()
        self._before.remove()
        self._after.remove()

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
        if torch.compiler.is_compiling():  # each value of a rising factor would compile the step again
            self._may_rise = False
        return self._call_untraced(self._begin, optimizer, args, kwargs)

    def _begin(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
        """Take over from the optimizers within whose step this one is called, and scale after the closure."""
        wrappers = [(hooks, wrapper) for hooks, wrapper in list(self._updating.items()) if hooks is not self]
        have_scaled = [hooks._leave_to(self, optimizer, wrapper) for hooks, wrapper in wrappers]
        self._is_scaled_outside = any(have_scaled)
        self._updating[self] = optimizer
        return around_closure(partial(self._apply, optimizer), args, kwargs)

    def _update_powers(self, optimizer: Optimizer) -> None:
        groups = optimizer.param_groups
        if len(groups) < len(self.powers):
            self.powers = []
        self.powers += [self._scaler.powers_of(optimizer, group) for group in groups[len(self.powers) :]]

    def _apply(self, optimizer: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
        """Scale the groups after the ``closure``, and return its result."""
        if self._entries:  # the last update may have raised, or a subclass calls its closure twice
            self._call_untraced(self.restore)
        self._call_untraced(self._updating.pop, self, None)  # the closure is no part of the update
        result = None if closure is None else closure()
        self._call_untraced(self._scale_groups, optimizer)
        return result

    def _scale_groups(self, optimizer: Optimizer) -> None:
        if len(optimizer.param_groups) != len(self.powers):
            self._update_powers(optimizer)
        self._updating[self] = optimizer
        scale = self._scaler.scale(self._may_rise)
        if scale != 1 and not (self._entries or self._sets_own_rate or self._is_scaled_outside):
            # until its first update has shown it, a wrapper must not see the factor in the groups that it shows
            shown = () if self._has_updated else groups_of_held(optimizer)
            for group, powers in zip(optimizer.param_groups, self.powers, strict=True):
                if id(group) in shown:
                    continue
                for key, value in adaptive_lr.scaled_settings(group, scale, powers).items():
                    self._entries.append(_Scaled(group, key, group[key], value))
                    group[key] = value

    def _leave_to(self, hooks: _ScaledOptimizer, inner: Optimizer, wrapper: Optimizer) -> bool:
        """Stop scaling the groups that ``inner`` updates with the factor; return whether this step has scaled any."""
        self._update_powers(wrapper)
        hooks._update_powers(inner)
        if not any(hooks.powers) or not (any(self.powers) or self._entries):
            return False
        updated = hooks._originals.union(parameter_ids(inner))
        groups = enumerate(wrapper.param_groups)
        shared = [index for index, group in groups if not updated.isdisjoint(map(id, group["params"]))]
        for index in shared:
            self.powers[index] = {}
        scaled = {id(entry.group) for entry in self._entries}
        return any(id(wrapper.param_groups[index]) in scaled for index in shared)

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


class LearningRateScaler:
    """Scales the steps of the adaptive optimizers that train a replica.

    Args:
        is_own_thread: returns whether the calling thread trains this replica.
    """

    def __init__(
        self,
        scheme: Scheme,
        exchange: Exchange,
        replica: Replica,
        membership: Membership,
        is_own_thread: Callable[[], bool],
    ) -> None:
        self._exchange = exchange
        self._replica = replica
        self._membership = membership
        self._is_own_thread = is_own_thread
        self._amplification = math.inf if replica.orthogonalize else scheme.amplification  # it has its own gain
        self._seen: WeakKeyDictionary[Optimizer, _ScaledOptimizer | None] = WeakKeyDictionary()
        self._is_default = replica.adaptive_lr_scale == "auto"
        self.powers_of = adaptive_lr.default_powers if self._is_default else adaptive_lr.given_powers
        self._announced: set[str] = set()
        self.updating: dict[_ScaledOptimizer, Optimizer] = {}  # the optimizers that are within an update

    def scale(self, may_rise: bool) -> float:
        """Return the factor of this step, for the replicas that train now."""
        if self._membership.replica_size > 1:  # its ranks learn of a loss at different steps, but must step alike
            scale = self.agreed_scale()
        else:
            scale = self._scale_of(1 if self._exchange.trains_alone else len(self._membership.coordinator.members))
        if may_rise and self._is_default:
            return adaptive_lr.risen(scale, self._exchange.current_step, adaptive_lr.RISE)
        return scale

    def agreed_scale(self) -> float:
        """Return the factor for the replicas of the start, or of the last barrier, after any warm-up and rise."""
        return self._scale_of(len(self._membership.members) // self._membership.replica_size)

    def has_optimizer(self) -> bool:
        """Whether the factor applies to an optimizer that the front end knows, or to one that has stepped."""
        known = (self._is_scaled(each) and self._originals(each) is not None for each in self._replica.optimizers())
        return any(known) or any(any(scaled.powers) for scaled in filter(None, self._seen.values()))

    def start(self) -> None:
        """Announce the factor before the progress bar appears, for the optimizers that cannot be wrappers."""
        for optimizer in filter(has_torchs_step, self._replica.optimizers()):
            self.watch(optimizer)

    def watch(self, optimizer: Optimizer) -> None:
        """Scale this optimizer from now on, if that applies to it; called before its own hooks."""
        if optimizer not in self._seen:
            self._seen[optimizer] = self._add(optimizer)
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

    def _is_scaled(self, optimizer: Optimizer) -> bool:
        return any(self.powers_of(optimizer, group) for group in optimizer.param_groups)

    def _originals(self, optimizer: Optimizer) -> set[int] | None:
        """Return the ids of the parameters of which an optimizer trains wider copies, as float32 ones of bfloat16.

        Return None if it trains neither the replica nor copies of it, but a tensor of this rank such as a latent code.
        """
        module = self._replica.module
        updated = {id(p): p for group in optimizer.param_groups for p in group["params"]}
        if names := {name for name, p in module.named_parameters() if id(p) in updated}:
            return None if names <= ignored_names(module) else set()
        if any(not updated.keys().isdisjoint(parameter_ids(known)) for known in self._replica.optimizers()):
            return set()
        if not self._is_own_thread():  # the copies of another replica in this process may have the same values
            return None
        trained = [local(p) for p in module.parameters() if p.requires_grad and not is_lazy(p)]
        return {id(whole(p)) for p in rounded(list(map(local, updated.values())), trained).values()} or None

    def _scale_of(self, replicas: int) -> float:
        given = self._replica.adaptive_lr_scale
        return adaptive_lr.default_scale(replicas, self._amplification) if given == "auto" else given

    def _add(self, optimizer: Optimizer) -> _ScaledOptimizer | None:
        if (originals := self._originals(optimizer)) is None:
            return None
        for outer in list(self.updating):
            outer.is_wrapper = True
        if has_torchs_step(optimizer):
            is_scaled = self._is_scaled(optimizer)
            self.announce(optimizer, is_scaled)
            if not is_scaled:
                return None
        return _ScaledOptimizer(optimizer, self, originals)

    def announce(self, optimizer: Optimizer, is_scaled: bool, is_wrapper: bool = False) -> None:
        """Say once for each class whether it gets the factor."""
        name = type(optimizer).__name__
        is_first = self._membership.place.rank == self._membership.members[0]
        if is_first and name not in self._announced and self.agreed_scale() != 1:
            self._announced.add(name)
            if is_scaled:
                self._announce_factor(name)
            if not is_wrapper:
                self._announce_unscaled(optimizer)

    def _announce_factor(self, name: str) -> None:
        scale = f"{self.agreed_scale():.3g}"
        if self._is_default:
            how = f"up to {scale}, so that the replicas learn as fast as DDP"
        else:
            how = f"{scale}, as you have set"
        self._replica.announce(f"{name}'s steps are multiplied by {how}. `adaptive_lr_scale=1` turns that off.")

    def _announce_unscaled(self, optimizer: Optimizer) -> None:
        """Say why groups of an optimizer get no factor, and what to do if they need one."""
        name = type(optimizer).__name__
        kinds = {kind_of(optimizer, group) for group in optimizer.param_groups if not self.powers_of(optimizer, group)}
        if Kind.OWN_RATE in kinds:
            self._replica.announce(f"{name} finds its own learning rate, so its steps are not scaled.")
        if Kind.PROPORTIONAL in kinds and self._replica.clips_gradients:
            self._replica.announce(
                f"Each replica clips its own gradient, which is noisier than DDP's. If most of {name}'s steps are"
                f" clipped, pass `adaptive_lr_scale={self.agreed_scale():.3g}` to learn as fast as DDP."
            )
        if Kind.UNKNOWN in kinds:
            self._replica.announce(
                f"{name} is an unknown optimizer, so its steps are not scaled. If it normalizes them, as Adam does,"
                f" pass `adaptive_lr_scale={self.agreed_scale():.3g}` to learn as fast as DDP."
            )
