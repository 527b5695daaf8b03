"""State of the outer step: the global parameters after the last round, and the momentum.

It takes the memory of two copies of the exchanged parameters, or one without momentum.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.replica.snapshots.chunks import HOST, copies_on, copy_all
from lightning_gossip.replica.snapshots.flat_state import FlatState, separate
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.tensors import is_unchanged, wide
from lightning_gossip.rules.outer import OuterStep, Rows

_copies = ContextVar("copies", default=True)


@contextmanager
def uncopied() -> Iterator[None]:
    """Let states of this thread share the memory of the outer step, if they are saved or copied at once.

    It is a context because an argument would have to pass through the ``state_dict`` of every loop and exchange.
    """
    token = _copies.set(False)
    try:
        yield
    finally:
        _copies.reset(token)


def for_saving(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return copies in host memory for a ``state_dict``. Within :func:`uncopied`, tensors there are not copied."""
    shared = {} if _copies.get() else {name: tensor.detach() for name, tensor in tensors.items() if tensor.is_cpu}
    copies = copies_on(HOST, {name: tensor for name, tensor in tensors.items() if name not in shared})
    return {**tensors, **shared, **copies}


class Cut(Mapping[str, Tensor]):
    """Views of ``rows`` of ``tensors``. They are taken at each use, because a parameter's memory may be replaced."""

    def __init__(self, tensors: Mapping[str, Tensor], rows: Rows) -> None:
        self._tensors = tensors
        self.rows = rows

    def __getitem__(self, name: str) -> Tensor:
        tensor = self._tensors[name].detach()
        dim = next((dim for dim, length in enumerate(tensor.shape) if length > 1), None)
        low, high = self.rows[name]
        return tensor if dim is None else tensor.narrow(dim, low, high - low)

    def __iter__(self) -> Iterator[str]:
        return (name for name in self.rows if name in self._tensors)

    def __len__(self) -> int:
        return sum(1 for _ in self)


class FlatOuterState:
    """Global parameters and momentum by the parameters' names, from the step at which each one is first exchanged.

    They are views of a few flat tensors, on the host or on the replica's GPU.

    Args:
        step: outer step that is made in each round.
        codec: decides the padding of the flat tensors.
        is_wide: whether the state has float32 or a wider dtype, and not the parameters' own.

    Attributes:
        velocities: the momentum; empty if the step has none.
    """

    def __init__(self, step: OuterStep, codec: Codec | None, is_wide: bool = False) -> None:
        self.step = step
        self.home = HOST
        self._codec = codec
        self._is_wide = is_wide
        self.reset()

    def reset(self) -> None:
        """Forget all parameters."""
        self.global_parameters = FlatState(self._codec, self.home)
        self.velocities = FlatState(self._codec, self.home)
        self._tracked: dict[str, Tensor] = {}  # the parameters to which the global values belong
        self._complete: Mapping[str, Tensor] | None = None  # the last ones of which none was new

    def new_among(self, exchanged: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the parameters without a global value: new ones, and those that replace one of the same name."""
        if is_unchanged(exchanged, self._complete):
            return {}
        new = {name: p for name, p in exchanged.items() if self._tracked.get(name) is not p}
        self._complete = None if new else exchanged
        return new

    def track_new(self, exchanged: Mapping[str, Tensor]) -> None:
        """Add new parameters of ``exchanged``, with their current values and zero momentum."""
        if not (new := self.new_among(exchanged)):
            return
        self._tracked |= new
        like = {name: self._like(p) for name, p in new.items()}
        self.global_parameters.add_zeros(like)
        with overlapped():
            copy_all({name: self.global_parameters[name] for name in new}, new)
        if self.step.momentum > 0:
            self.velocities.add_zeros(like)

    def _like(self, parameter: Tensor) -> Tensor:
        dtype = wide(parameter.dtype) if self._is_wide else parameter.dtype
        return torch.empty(parameter.shape, dtype=dtype, device="meta")

    def keep_on(self, device: torch.device) -> None:
        """Keep the state in the memory of ``device`` from now on."""
        self.home = device
        self.global_parameters.keep_on(device)
        self.velocities.keep_on(device)

    def saved(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the global parameters or the momentum as :func:`for_saving` does."""
        return for_saving(separate(tensors))

    def state_dict(self) -> dict[str, Any]:
        """Return copies of the global parameters and the momentum, by name."""
        return {"starts": self.saved(self.global_parameters), "velocities": self.saved(self.velocities)}

    def load_state_dict(self, state: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Continue from a state that :meth:`state_dict` returned. If that run had no momentum, it starts at 0.

        Args:
            state: saved state.
            parameters: parameters of this replica, by name.

        Raises:
            ValueError: if the state does not fit the parameters.
        """
        starts = state["starts"]
        velocities = state["velocities"]
        _check_fits(starts, parameters)
        self.reset()
        self.track_new({name: parameters[name] for name in starts})
        with overlapped():
            copy_all(self.global_parameters, starts)
            copy_all({name: v for name, v in self.velocities.items() if name in velocities}, velocities)


def _check_fits(saved: Mapping[str, Tensor], parameters: Mapping[str, Tensor]) -> None:
    for name, start in saved.items():
        if name not in parameters or parameters[name].shape != start.shape:
            there = tuple(parameters[name].shape) if name in parameters else "missing"
            raise ValueError(
                f"the outer step's state does not fit this model: '{name}' had shape {tuple(start.shape)}, and now"
                f" it is {there}. Resume with the same model."
            )
