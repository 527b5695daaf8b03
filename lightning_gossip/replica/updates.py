"""How a run learns of changes of its parameters: by a hook of all optimizers, and by the context of each move."""

import threading
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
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
    immediately before the update. Each run has one such hook.
    """

    def __init__(self, method: Method) -> None:
        self.method = WeakMethod(method)

    def switch(self, on: bool) -> None:
        """Switch the calls on or off."""
        global _called
        with _lock:
            if _called is None:  # once and for good, because another thread may be iterating over torch's hooks
                register_optimizer_step_pre_hook(_before)
            others = tuple(other for other in _called or () if other is not self and other.method() is not None)
            _called = (*others, self) if on else others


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
    closing = partial(_call_hooks, optimizer, closure)
    if "closure" in kwargs:
        return args, {**kwargs, "closure": closing}
    return (args[0], closing, *args[2:]), kwargs


def _call_hooks(optimizer: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
    """Call the hooks after the ``closure``, and return its result."""
    result = None if closure is None else closure()
    for hook in _called or ():
        if (method := hook.method()) is not None:
            method(optimizer)
    return result


Moved = Mapping[str, Tensor] | None
"""Parameters, or ranges of their rows, if only these change, and only through the :class:`Move`; else None.

Naming them saves ``orthogonalize`` two passes over the model.
"""

Moving = Callable[[Moved], AbstractContextManager[Move]]
"""Returns the context in which an exchange changes a replica for good: ``Run.moving``. It must not be nested."""


def unobserved(moved: Moved) -> AbstractContextManager[Move]:
    """Return the context of a move that nothing follows, as outside a run."""
    return nullcontext(Move())
