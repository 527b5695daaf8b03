"""Copies in host memory of the tensors in which replicas differ, and their comparison with the module."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from lightning_gossip.replica.consensus.mean import squares_to, unequal
from lightning_gossip.replica.sharding import local_parameters
from lightning_gossip.replica.snapshots.chunks import copy_all
from lightning_gossip.replica.snapshots.flat import FlatBuffer, Lend
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.tensors import elements

_ROUNDING = 16
"""Tolerance for unchanged parameters: norm of the difference, in units of the dtype's epsilon."""


@dataclass(frozen=True)
class Shared:
    """Names of a module's tensors that must be made equal: averaged ones, and others, which are copied from rank 0."""

    module: nn.Module
    parameters: tuple[str, ...] = ()
    statistics: tuple[str, ...] = ()
    others: tuple[str, ...] = ()

    def present(self) -> dict[str, Tensor]:
        """Return the current tensors by name; another object may have replaced them since the names were determined."""
        now: dict[str, Tensor] = {**local_parameters(self.module), **dict(self.module.named_buffers())}
        found = {name: elements(now[name]) for name in self.parameters + self.statistics + self.others if name in now}
        return {name: own for name, own in found.items() if own is not None}

    def groups(self) -> list[dict[str, Tensor]]:
        """Return the current parameters, statistics and others."""
        present = self.present()
        groups = (self.parameters, self.statistics, self.others)
        return [{name: present[name] for name in names if name in present} for names in groups]

    def copy(self, lend: Lend | None = None) -> Copy:
        """Return copies of the current contents of the tensors."""
        own, statistics, others = self.groups()
        return Copy(self, FlatBuffer.packed(own, lend), FlatBuffer.packed(statistics), FlatBuffer.packed(others))


@dataclass(frozen=True, eq=False)
class Copy:
    """Flat copies of tensors of a module, in host memory."""

    shared: Shared
    parameters: FlatBuffer
    statistics: FlatBuffer
    others: FlatBuffer
    key: bytes = b""  # of a consensus model's comparison

    @overlapped()
    def restore(self, except_for: Collection[str] = ()) -> None:
        """Write the copies back to the tensors that still exist with the same name and shape."""
        present, fitting = self._fitting()
        copy_all({name: present[name] for name in fitting if name not in except_for}, fitting)

    def pairs(self) -> list[tuple[Tensor, Tensor]]:
        """Return each parameter of the module with its copy."""
        present = self.shared.present()
        return [(present[name], copied) for name, copied in self.parameters.views.items() if name in present]

    def addresses(self) -> frozenset[int]:
        """Return the start addresses of the storages of the module's tensors."""
        return frozenset(own.untyped_storage().data_ptr() for own in self.shared.present().values())

    def is_parameter(self, name: str) -> bool:
        """Whether ``name`` is that of an averaged parameter."""
        return name in self.shared.parameters

    def changed(self, exactly: bool) -> set[str]:
        """Return the names of the tensors that have changed: ``exactly``, or parameters by more than rounding."""
        present, fitting = self._fitting()
        own = {name: copied for name, copied in fitting.items() if self.is_parameter(name) and not exactly}
        buffers = {name: copied for name, copied in fitting.items() if name not in own}
        return (self.views.keys() - fitting.keys()) | beyond_rounding(present, own) | unequal(present, buffers)

    def parameters_unlike(self, other: Copy) -> set[str]:
        """Return the names of the parameters whose copies differ between this object and ``other``."""
        return unequal(other.parameters.views, self.parameters.views)

    @property
    def views(self) -> dict[str, Tensor]:
        """All copies, by name."""
        return self.parameters.views | self.statistics.views | self.others.views

    def _fitting(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Return the module's current tensors, and the copies that still have their names, shapes and dtypes."""
        present = self.shared.present()
        return present, {n: copied for n, copied in self.views.items() if n in present and _fits(present[n], copied)}


def _fits(one: Tensor, other: Tensor) -> bool:
    return one.shape == other.shape and one.dtype == other.dtype


def beyond_rounding(ones: Mapping[str, Tensor], others: Mapping[str, Tensor]) -> set[str]:
    """Return the names in ``others`` whose tensors differ from those in ``ones`` by more than a rounding error."""
    changed = unequal(ones, others)
    with overlapped():
        squares = {name: squares_to(ones[name], others[name]) for name in changed}
    return changed - {n for n, pair in squares.items() if _near(pair, _ROUNDING * torch.finfo(others[n].dtype).eps)}


def _near(squares: Tensor, tolerance: float) -> bool:
    difference, norm = squares.sqrt().tolist()
    return not difference > tolerance * norm
