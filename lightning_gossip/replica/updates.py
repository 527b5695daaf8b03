"""How a run learns of changes of its parameters: by a hook of all optimizers, and by the context of each move."""

import operator
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import chain
from typing import Any
from weakref import WeakKeyDictionary, WeakMethod

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from lightning_gossip.rules.moves import Move

Method = Callable[[Optimizer], None]
Arguments = tuple[tuple[Any, ...], dict[str, Any]]
"""Those of an optimizer's ``step``, as its pre-hooks get and return them. The first is the optimizer."""

_lock = threading.Lock()
_called: tuple[UpdateHook, ...] | None = None  # None until the hook is registered in torch


class UpdateHook:
    """Calls bound methods in each step of any optimizer of this process, while it is on and their object exists.

    Lightning runs the forward and backward pass as the optimizer's closure. Each run has one such hook.
    It stays out of the graph of a compiled ``step``.

    Args:
        method: is called after the closure, immediately before the update.
        at_start: is called before the closure, and before the optimizer's own hooks.
    """

    def __init__(self, method: Method, at_start: Method | None = None) -> None:
        self.method = WeakMethod(method)
        self.at_start = None if at_start is None else WeakMethod(at_start)
        self.call_untraced = torch.compiler.disable(operator.call)

    def switch(self, on: bool) -> None:
        """Switch the calls on or off."""
        global _called
        with _lock:
            if _called is None:  # once and for good, because another thread may be iterating over torch's hooks
                register_optimizer_step_pre_hook(torch.compiler.disable(_before))
            others = tuple(other for other in _called or () if other is not self and other.method() is not None)
            _called = (*others, self) if on else others


class OwnOptimizers:
    """The optimizers that train a module, as opposed to those of other replicas in this process.

    Args:
        known: returns those that the front end knows, which may update copies of the parameters.
    """

    def __init__(self, module: nn.Module, known: Callable[[], Iterable[Optimizer]]) -> None:
        self._module = module
        self._known = known
        self._seen: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()

    def __contains__(self, optimizer: Optimizer) -> bool:
        """Whether ``optimizer`` trained the module when it was first asked for."""
        if optimizer not in self._seen:
            updated = {id(p) for group in optimizer.param_groups for p in group["params"]}
            has_parameter = not updated.isdisjoint(map(id, self._module.parameters()))
            self._seen[optimizer] = has_parameter or optimizer in self._known()
        return self._seen[optimizer]


def parameter_ids(optimizer: Optimizer) -> list[int]:
    """Return the ids of an optimizer's parameters, without a call in Python for each."""
    return list(map(id, chain.from_iterable(map(operator.itemgetter("params"), optimizer.param_groups))))


def followed_by(closure: Callable[[], Any], function: Callable[[], None]) -> Callable[[], Any]:
    """Return an optimizer's closure that calls ``function`` at its end."""

    def closing() -> Any:
        result = closure()
        function()
        return result

    return closing


def around_closure(call: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
    """Let ``call(closure)`` replace the closure of an optimizer's ``step``; without one, call ``call()`` at once.

    Returns:
        The result for a pre-hook of that optimizer.
    """
    closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
    if not callable(closure):
        call()
        return None
    closing = partial(call, closure)
    if "closure" in kwargs:
        return args, {**kwargs, "closure": closing}
    return (args[0], closing, *args[2:]), kwargs


def _before(optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Arguments | None:
    if not _called:
        return None
    for hook in _called:
        if hook.at_start is not None and (at_start := hook.at_start()) is not None:
            at_start(optimizer)
    return around_closure(partial(_call_hooks, optimizer), args, kwargs)


def _call_hooks(optimizer: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
    """Call the hooks after the ``closure``, and return its result."""
    result = None if closure is None else closure()
    for hook in _called or ():
        if (method := hook.method()) is not None:
            hook.call_untraced(method, optimizer)
    return result


Moved = Mapping[str, Tensor] | None
"""Parameters, or ranges of their rows, if only these change, and only through the :class:`Move`; else None.

Naming them saves ``orthogonalize`` two passes over the model.
"""

Moving = Callable[[Moved], AbstractContextManager[Move]]
"""Returns the context in which an exchange changes a replica for good: ``Steps.moving``. It must not be nested."""


def unobserved(moved: Moved) -> AbstractContextManager[Move]:
    """Return the context of a move that nothing follows, as outside a run."""
    return nullcontext(Move())
