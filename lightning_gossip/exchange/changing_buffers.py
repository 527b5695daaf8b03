"""Finds the buffers that training changes on any rank. They are one set, which follows rank 0 as a whole."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch import Tensor, nn

from lightning_gossip.coordination.announcements import Announcements
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.replica.comparison import shared_buffers
from lightning_gossip.replica.tensors import digests, elements_of


def candidates(module: nn.Module) -> Iterator[str]:
    """Yield the names of the buffers, also of those that are None, except for statistics that each replica keeps."""
    averaged: set[str] = set()
    for path, layer in module.named_modules():
        prefix = path and f"{path}."
        averaged.update(prefix + name for name in getattr(layer, "averaged_buffers", ()))
        for name in layer._buffers.keys():  # noqa: SIM118 - those of a scripted module are not iterable
            if prefix + name not in averaged and not _is_of_replica(layer, name):
                yield prefix + name


def _is_of_replica(layer: nn.Module, name: str) -> bool:
    """Whether a buffer belongs to torch's BatchNorm, InstanceNorm or spectral norm, and so to the replica's weights."""
    if hasattr(layer, "track_running_stats") or hasattr(layer, "n_power_iterations"):
        return True
    return name.endswith(("_u", "_v")) and hasattr(layer, f"{name[:-2]}_orig")  # spectral norm as a hook


def hashes_of(tensors: Mapping[str, Tensor]) -> dict[str, str]:
    """Return the digest of each tensor as text."""
    return {name: digest.hex() for name, digest in digests(tensors).items()}


class ChangingBuffers:
    """One rank's knowledge of the set. A rank that finds a further member announces it to the others.

    Args:
        in_step: whether all ranks count the same steps. An announcement then takes effect after its step on all.

    Attributes:
        names: the set.
    """

    def __init__(self, module: nn.Module, membership: Membership, in_step: bool) -> None:
        self.names: set[str] = set()
        self._module = module
        self._membership = membership
        self._in_step = in_step
        self._first: dict[str, str] | None = None  # the digests before the first step
        self._has_compared = False  # also in the run that this one continues
        self._announcements: Announcements | None = None

    def compare(self) -> None:
        """Look for changes from now on, and add the buffers that differ between ranks; a collective, once."""
        if self._has_compared:
            return
        self._has_compared = True
        own = hashes_of(self._all())
        everybody = self._membership.gather(own, "the buffers at the start of training")
        self.names |= {name for name in own if any(other.get(name) != own[name] for other in everybody)}
        self._first = own

    def begin(self) -> None:
        """Prepare for a step. Only now is the coordinator final: a joining rank may have replaced it."""
        if self._announcements is None:
            self._announcements = Announcements(self._membership.coordinator, "changing buffers")
        if self._first is None:
            self._first = hashes_of(self._all())

    def update(self, step: int, can_afford: Callable[[int], bool]) -> dict[str, Tensor]:
        """Look for further changes, and return the current buffers of the set.

        Args:
            can_afford: returns whether a buffer of so many bytes may be read now. All are read once one has changed.
        """
        self.names |= self._announced_before(step)
        buffers = self._all()
        constant = {name: buffer for name, buffer in buffers.items() if name not in self.names}
        if self._changed({name: buffer for name, buffer in constant.items() if can_afford(buffer.nbytes)}):
            found = self._changed(constant)
            self.names |= found
            if self._announcements is not None:
                self._announcements.announce([step, sorted(found)], waits=self._in_step)
        return {name: buffer for name, buffer in buffers.items() if name in self.names}

    def state_dict(self, step: int) -> dict[str, Any]:
        """Return the state after ``step``, as plain data."""
        return {"constant": self._first, "changing": sorted(self.names | self._announced_before(step))}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from :meth:`state_dict`; from an empty one, look for changes anew."""
        self._first = state.get("constant")
        self._has_compared = True
        self.names = set(state.get("changing", ()))

    def _announced_before(self, step: int) -> set[str]:
        heard = () if self._announcements is None else self._announcements.heard
        return {name for found_at, names in heard if found_at < step or not self._in_step for name in names}

    def _changed(self, buffers: Mapping[str, Tensor]) -> set[str]:
        first = self._first or {}
        return {name for name, digest in hashes_of(buffers).items() if digest != first.get(name)}

    def _all(self) -> dict[str, Tensor]:
        """Return all buffers that may follow rank 0. The ranks of a replica call this together, as it may reshard."""
        shared = shared_buffers(self._module)
        return elements_of(shared, (name for name in candidates(self._module) if name in shared))
