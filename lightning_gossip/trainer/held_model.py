"""Which model a module holds between two calls of the Trainer. Whoever changes its weights notes it here.

The note belongs to the module, because a script may evaluate it with another Trainer.
"""

from typing import Literal
from weakref import WeakKeyDictionary

from torch import nn

HeldModel = Literal["consensus", "replica", "first replica"]
"""``"replica"`` is each rank's own. ``"first replica"`` is the one that spawn and fork return from a ``fit``."""

_held: WeakKeyDictionary[nn.Module, HeldModel] = WeakKeyDictionary()


def note(module: nn.Module, model: HeldModel | None) -> None:
    """Record that ``module`` holds this model from now on; None for weights of another origin."""
    if model is None:
        _held.pop(module, None)
    else:
        _held[module] = model


def of(module: nn.Module) -> HeldModel | None:
    """Return the model that ``module`` holds; None if no strategy of this package has trained or loaded it."""
    return _held.get(module)
