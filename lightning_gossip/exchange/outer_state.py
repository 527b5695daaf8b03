"""State of the outer step: the global parameters after the last round, and the momentum.

It takes the memory of two copies of the exchanged parameters, or one without momentum.
"""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from copy import copy as shallow_copy
from typing import Any, override

import torch
from torch import Tensor

from lightning_gossip.replica.snapshots.chunks import HOST, Batch, Chunks, copies_on, copy_all, copy_one, host_empty
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.tensors import wide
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


class BaseOuterState(ABC):
    """Global parameters and momentum by the parameters' names, from the step at which each one is first exchanged.

    Subclasses decide how they lie in memory. Checkpoints have the same entries for all.

    Args:
        step: outer step that is made in each round.

    Attributes:
        velocities: the momentum; empty if the step has none.
    """

    global_parameters: Mapping[str, Tensor]
    velocities: Mapping[str, Tensor]
    _tracked: dict[str, Tensor]  # the parameters to which the global values belong

    def __init__(self, step: OuterStep) -> None:
        self.step = step
        self.reset()

    @abstractmethod
    def reset(self) -> None:
        """Forget all parameters."""

    @abstractmethod
    def track_new(self, exchanged: Mapping[str, Tensor]) -> None:
        """Add new parameters of ``exchanged``, with their current values and zero momentum."""

    def new_among(self, exchanged: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the parameters without a global value: new ones, and those that replace one of the same name."""
        return {name: p for name, p in exchanged.items() if self._tracked.get(name) is not p}

    def saved(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the global parameters or the momentum as :func:`for_saving` does."""
        return for_saving(tensors)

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


class OuterState(BaseOuterState):
    """The state of LocalSGD and DiLoCo: a tensor for each parameter, in host memory and in float32 or wider."""

    global_parameters: dict[str, Tensor]
    velocities: dict[str, Tensor]

    @override
    def reset(self) -> None:
        self.global_parameters = {}
        self.velocities = {}
        self._tracked = {}

    @override
    @torch.no_grad()
    @overlapped()
    def track_new(self, exchanged: Mapping[str, Tensor]) -> None:
        for name, parameter in self.new_among(exchanged).items():
            self._tracked[name] = parameter
            dtype = wide(parameter.dtype)
            self.global_parameters[name] = copy_one(host_empty(parameter.shape, dtype), parameter)
            if self.step.momentum > 0:
                self.velocities[name] = host_empty(parameter.shape, dtype).zero_()

    def of(self, parameters: Mapping[str, Tensor]) -> OuterState:
        """Return the state that fits ``parameters``: this one, or views of it for a :class:`Cut`."""
        if not isinstance(parameters, Cut):
            return self
        part = shallow_copy(self)
        part.global_parameters = dict(Cut(self.global_parameters, parameters.rows))
        part.velocities = dict(Cut(self.velocities, parameters.rows))
        return part

    def changed(self, chunks: Chunks, batch: Batch) -> tuple[list[Tensor], Sequence[Tensor | None]]:
        """Return chunks of the global values and of the momentum (None without one), to change in place."""
        starts = chunks.changed_all(self.global_parameters, batch)
        return starts, chunks.changed_all(self.velocities, batch) if self.velocities else [None] * len(batch)


def _check_fits(saved: Mapping[str, Tensor], parameters: Mapping[str, Tensor]) -> None:
    for name, start in saved.items():
        if name not in parameters or parameters[name].shape != start.shape:
            there = tuple(parameters[name].shape) if name in parameters else "missing"
            raise ValueError(
                f"the outer step's state does not fit this model: '{name}' had shape {tuple(start.shape)}, and now"
                f" it is {there}. Resume with the same model."
            )
