"""Gossip's global parameters and outer momentum, in the layout of its snapshots."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.outer_state import check_fits, for_saving
from lightning_gossip.replica.snapshots.chunks import HOST, copy_all
from lightning_gossip.replica.snapshots.flat_state import FlatState, separate
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.rules.outer import OuterStep


class FlatOuterState:
    """Global parameters and momentum in the parameters' dtypes, from the step at which each one is first exchanged.

    Args:
        step: outer step that is made in each round.
        codec: the codec of the snapshots.

    Attributes:
        velocities: the momentum; empty if the step has none.
    """

    def __init__(self, step: OuterStep, codec: Codec | None) -> None:
        self.step = step
        self._codec = codec
        self._home = HOST
        self.reset()

    def reset(self) -> None:
        """Forget all parameters."""
        self.global_parameters = FlatState(self._codec, self._home)
        self.velocities = FlatState(self._codec, self._home)
        self._tracked: dict[str, Tensor] = {}  # the parameters to which the global values belong

    def new_among(self, exchanged: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the parameters without a global value: new ones, and those that replace one of the same name."""
        return {name: p for name, p in exchanged.items() if self._tracked.get(name) is not p}

    def track_new(self, exchanged: Mapping[str, Tensor]) -> None:
        """Add new parameters of ``exchanged``, with their current values and zero momentum."""
        if new := self.new_among(exchanged):
            self._tracked |= new
            self.global_parameters.add_copies(new)
            if self.step.momentum > 0:
                self.velocities.add_zeros(new)

    def keep_on(self, device: torch.device) -> None:
        """Keep the state in the memory of ``device`` from now on."""
        self._home = device
        self.global_parameters.keep_on(device)
        self.velocities.keep_on(device)

    def saved_velocities(self) -> dict[str, Tensor]:
        """Return copies of the momentum, by name."""
        return for_saving(separate(self.velocities))

    def state_dict(self) -> dict[str, Any]:
        """Return copies of the global parameters and the momentum, by name."""
        return {"starts": for_saving(separate(self.global_parameters)), "velocities": self.saved_velocities()}

    def load_state_dict(self, state: Mapping[str, Any], parameters: Mapping[str, Tensor]) -> None:
        """Continue from a state that :meth:`state_dict` returned. If that run had no momentum, it starts at 0.

        Args:
            state: saved state.
            parameters: parameters of this replica, by name.

        Raises:
            ValueError: if the state does not fit the parameters.
        """
        check_fits(state["starts"], parameters)
        self.reset()
        self.track_new({name: parameters[name] for name in state["starts"]})
        with overlapped():
            copy_all(self.global_parameters, state["starts"])
            saved = state["velocities"]
            copy_all({name: v for name, v in self.velocities.items() if name in saved}, saved)
