"""A replica's parameters by name, without a walk of the module in every step.

No hook reports that a script has frozen a parameter, tied it, or changed a container's ``_modules``. So what a walk has
read is compared again, by built-in functions that make no call in Python for a tensor. That is several times as fast.
"""

from collections.abc import Mapping, Sequence
from itertools import chain
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from lightning_gossip.replica.comparison import ignored_names, shared_parameters
from lightning_gossip.replica.sharding import sharded_layers
from lightning_gossip.replica.tensors import Listing

_TABLES = attrgetter("_parameters", "_modules")
_WALKS = "named_modules", "named_parameters"


class _Walk(NamedTuple):
    """The result of a walk, and the objects that it has read. They stay alive, so that no other gets their ids."""

    listing: Listing
    modules: list[nn.Module]
    parameters: list[nn.Parameter]
    facts: tuple[Any, ...]


class ModuleParameters:
    """Returns the :func:`~.comparison.shared_parameters` of ``module``; the same object while they are unchanged."""

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._last: _Walk | None = None

    def __call__(self) -> Mapping[str, Tensor]:
        """Return the parameters by name."""
        last = self._last
        if last is not None and self._facts(last.modules, last.parameters) == last.facts:
            return last.listing
        self._last = None
        listing = Listing(shared_parameters(self._module))
        # not `modules()` and `parameters()`, which a script may override without an effect on the walk
        modules = [module for _, module in self._module.named_modules()]
        parameters = [p for _, p in self._module.named_parameters()]
        if self._is_ordinary(modules, parameters):
            self._last = _Walk(listing, modules, parameters, self._facts(modules, parameters))
        return listing

    def _facts(self, modules: Sequence[nn.Module], parameters: Sequence[nn.Parameter]) -> tuple[Any, ...]:
        """Return all that the result of a walk depends on, and which parameters are frozen."""
        tables = list(chain.from_iterable(map(_TABLES, modules)))
        return (
            ignored_names(self._module),
            list(chain.from_iterable(tables)),
            list(map(id, chain.from_iterable(map(dict.values, tables)))),
            list(map(len, tables)),
            list(map(Tensor.data_ptr, parameters)),
            list(map(attrgetter("shape"), parameters)),
            list(map(attrgetter("requires_grad"), parameters)),
        )

    def _is_ordinary(self, modules: Sequence[nn.Module], parameters: Sequence[nn.Parameter]) -> bool:
        """Whether :meth:`_facts` can be read and are complete. With FSDP2 or sparse tensors, they are not."""
        kinds = set(map(attrgetter("__class__", "layout", "is_nested"), parameters))
        has_tables = all(isinstance(table, dict) for table in chain.from_iterable(map(_TABLES, modules)))
        kind = type(self._module)
        lists_as_usual = all(getattr(kind, name) is getattr(nn.Module, name) for name in _WALKS)
        is_plain = kinds == {(nn.Parameter, torch.strided, False)}
        return is_plain and has_tables and lists_as_usual and not sharded_layers(self._module)
