"""Callbacks around changes of parameters, by optimizers and by exchanges, independent of the code that makes them."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any
from weakref import WeakMethod

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from lightning_gossip.rules.moves import Move

Method = Callable[[Optimizer], None]

_lock = threading.Lock()
_called: tuple[UpdateHook, ...] | None = None  # None until the hook is registered in torch


class UpdateHook:
    """Calls a bound method before each update by any optimizer of this process, while it is on and the object exists.

    Lightning runs the forward and backward pass as the optimizer's closure. The method is called after the closure,
    immediately before the update.
    """

    def __init__(self, method: Method) -> None:
        self.method = WeakMethod(method)
        self.is_on = False

    def switch(self, on: bool) -> None:
        """Switch the calls on or off; the hook that was switched on last is called last."""
        global _called
        with _lock:
            if _called is None:  # once and for good, because another thread may be iterating over torch's hooks
                register_optimizer_step_pre_hook(_before)
            others = tuple(other for other in _called or () if other is not self and other.method() is not None)
            _called = (*others, self) if on else others
            self.is_on = on


def followed_by(closure: Callable[[], Any], function: Callable[[], None]) -> Callable[[], Any]:
    """Return an optimizer's closure that calls ``function`` at its end."""

    def closing() -> Any:
        result = closure()
        function()
        return result

    return closing


def _before(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Any, Any] | None:
    if not _called:
        return None
    closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
    if not callable(closure):
        _call_hooks(optimizer)
        return None
    closing = followed_by(closure, lambda: _call_hooks(optimizer))
    if "closure" in kwargs:
        return args, {**kwargs, "closure": closing}
    return (args[0], closing, *args[2:]), kwargs


def _call_hooks(optimizer: Optimizer) -> None:
    for hook in _called or ():
        if (method := hook.method()) is not None:
            method(optimizer)


Moved = Mapping[str, Tensor] | None
"""The argument of :func:`moving`."""

Follower = Callable[[Moved], AbstractContextManager[Move | None]]


class _Followers(threading.local):
    """The contexts that :func:`moving` enters in one thread, which trains one replica or several."""

    def __init__(self) -> None:
        self.methods: list[WeakMethod[Follower]] = []


_followers = _Followers()


def around_moves(method: Follower) -> Callable[[], None]:
    """Enter the context of a bound method with each :func:`moving` of this thread; return a function that ends this."""
    reference = WeakMethod(method)
    _followers.methods.append(reference)
    return partial(_followers.methods.remove, reference)


@contextmanager
def moving(moved: Moved = None) -> Iterator[Move]:
    """Return the context, or decorator, in which an exchange changes a replica for good. It must not be nested.

    Args:
        moved: parameters, or ranges of their rows, if the caller changes only these, and only through the yielded
            :class:`Move`. That saves ``orthogonalize`` two passes over the model.
    """
    with ExitStack() as stack:
        move = Move()
        for reference in _followers.methods:
            if (method := reference()) is not None:
                move = stack.enter_context(method(moved)) or move
        yield move
