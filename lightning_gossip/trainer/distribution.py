"""Choice between Lightning's two distributions for the classes of this package, made once per process.

Lightning is published twice: as ``lightning.pytorch`` (with ``lightning.fabric``) and as ``pytorch_lightning`` (with
``lightning_fabric``). The code is the same, but a Trainer of one does not accept a strategy of the other.

====================================================  ============================================================
when the first class of this package is needed        classes use
====================================================  ============================================================
``use_lightning(name)`` was called                    the given distribution
a Trainer looks up a strategy by its name             the distribution of this Trainer
only one of the two is imported                       the imported one
both are imported, or none                            ``lightning.pytorch``, or ``pytorch_lightning`` if the former
                                                      is not installed
a started process unpickles our launcher              the distribution of the process that started it
====================================================  ============================================================

This module does not import Lightning; :mod:`~lightning_gossip.trainer.internals.names` does, according to the choice.
"""

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Literal

Distribution = Literal["lightning.pytorch", "pytorch_lightning"]

DISTRIBUTIONS: tuple[Distribution, ...] = ("lightning.pytorch", "pytorch_lightning")

_MODULES = {
    "lightning.pytorch": {"lightning.pytorch", "lightning.fabric"},
    "pytorch_lightning": {"pytorch_lightning", "lightning_fabric"},
}
"""The distributions of Lightning; a script imports one or both."""

_bound: list[Distribution] = []
"""The chosen distribution; empty before the choice."""

_asked: list[Distribution] = []
"""Distributions requested before the choice; the last one is used."""


def use_lightning(name: Distribution) -> None:
    """Use ``lightning.pytorch`` or ``pytorch_lightning`` for the classes of this package.

    Only scripts that import both need this call, before they import any class of this package.

    Args:
        name: distribution of the Trainer that will train.

    Raises:
        ValueError: for any other name.
        RuntimeError: if the classes already use the other distribution.
    """
    if name not in DISTRIBUTIONS:
        raise ValueError(f"`name` must be one of {', '.join(map(repr, DISTRIBUTIONS))}; got {name!r}")
    if _bound and _bound[0] != name:
        raise RuntimeError(other_distribution(name))
    _asked.append(name)


def bound() -> Distribution:
    """Return the distribution that the classes of this package use; the first call makes the choice."""
    if not _bound:
        _bound.append(_asked[-1] if _asked else _imported())
    return _bound[0]


def _imported() -> Distribution:
    imported = [name for name in DISTRIBUTIONS if not _MODULES[name].isdisjoint(sys.modules)]
    if len(imported) == 1:
        return imported[0]
    return "lightning.pytorch" if find_spec("lightning") is not None else "pytorch_lightning"


def other_distribution(name: Distribution) -> str:
    """Return advice for a Trainer of ``name`` that receives a strategy of the other distribution."""
    return (
        f"lightning_gossip is bound to `{bound()}` in this process, but the Trainer is from `{name}`. Import the"
        f" Trainer from `{bound()}`, or call `lightning_gossip.use_lightning({name!r})` before you use lightning_gossip"
    )


def for_whom() -> str:
    """Return the distribution of a strategy in words, with advice if the other distribution is imported too."""
    others = [name for name in DISTRIBUTIONS if name != bound() and name in sys.modules]
    return "; ".join([f"for a Trainer of `{bound()}`", *(f"but: {other_distribution(name)}" for name in others)])


def reduced(thing: Any) -> tuple[Any, ...]:
    """Return the value for ``thing.__reduce__``: a process that unpickles it first chooses the same distribution."""
    kind = type(thing)
    return _new, (bound(), kind.__module__, kind.__qualname__), thing.__getstate__()


def _new(name: Distribution, module: str, class_name: str) -> Any:
    use_lightning(name)
    kind = getattr(import_module(module), class_name)
    return kind.__new__(kind)
