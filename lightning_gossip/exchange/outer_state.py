"""State of the outer step: the global parameters after the last round, and the momentum.

It takes the memory of two copies of the exchanged parameters, or one without momentum.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import repeat
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.rules.mixing import CHUNK
from lightning_gossip.rules.outer import OuterStep


class OuterState:
    """Global parameters and momentum by the parameters' names, from the step at which each one is first exchanged.

    Args:
        step: outer step that is made with the pseudo-gradients.
    """

    def __init__(self, step: OuterStep) -> None:
        self.step = step
        self.global_parameters: dict[str, Tensor] = {}
        self.velocities: dict[str, Tensor] = {}
        self._followed: dict[str, Tensor] = {}  # the parameters to which the global values belong

    def new_among(self, exchanged: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the parameters without a global value: new ones, and those that replace one of the same name."""
        return {name: p for name, p in exchanged.items() if self._followed.get(name) is not p}

    @torch.no_grad()
    def follow(self, exchanged: Mapping[str, Tensor]) -> None:
        """Add new parameters of ``exchanged``, with their current values and zero momentum."""
        for name, parameter in self.new_among(exchanged).items():
            self._followed[name] = parameter
            self.global_parameters[name] = parameter.detach().clone(memory_format=torch.contiguous_format)
            if self.step.momentum > 0:
                self.velocities[name] = torch.zeros_like(self.global_parameters[name])

    def pieces(self, name: str, *tensors: Tensor) -> Iterator[tuple[Any, ...]]:
        """Split a parameter's global value, its momentum and ``tensors`` of the same shape at the same positions.

        The momentum is None without one. On a CPU the pieces fit into the cache, so that intermediate results need
        almost no memory.
        """
        start, velocity = self.global_parameters[name], self.velocities.get(name)
        if start.device.type != "cpu" or not all(tensor.is_contiguous() for tensor in tensors):
            return iter([(start, velocity, *tensors)])
        cut = [repeat(None) if x is None else x.view(-1).split(CHUNK) for x in (start, velocity, *tensors)]
        return zip(*cut, strict=False)

    def state_dict(self) -> dict[str, Any]:
        """Return copies of the global parameters and the momentum."""
        return {
            "starts": {name: start.clone() for name, start in self.global_parameters.items()},
            "velocities": {name: velocity.clone() for name, velocity in self.velocities.items()},
        }

    def load_state_dict(self, state: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Continue from a state that :meth:`state_dict` returned; momentum that is missing starts at 0.

        Args:
            state: saved state.
            parameters: parameters of this replica, by name.

        Raises:
            ValueError: if the state does not fit the parameters.
        """
        global_parameters = state["starts"]
        for name, start in global_parameters.items():
            if name not in parameters or parameters[name].shape != start.shape:
                there = tuple(parameters[name].shape) if name in parameters else "missing"
                raise ValueError(
                    f"the outer step's state does not fit this model: '{name}' had shape {tuple(start.shape)}, and now"
                    f" it is {there}. Resume with the same model."
                )
        self.global_parameters, self.velocities, self._followed = {}, {}, {}
        self.follow({name: parameters[name] for name in global_parameters})
        for kept, saved in ((self.global_parameters, global_parameters), (self.velocities, state["velocities"])):
            for name in kept.keys() & saved.keys():
                kept[name].copy_(saved[name])
