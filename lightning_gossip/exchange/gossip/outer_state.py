"""Gossip's global parameters and outer momentum, in the layout of its snapshots."""

from collections.abc import Mapping
from typing import override

import torch
from torch import Tensor

from lightning_gossip.compression.codec import Codec
from lightning_gossip.exchange.outer_state import BaseOuterState, for_saving
from lightning_gossip.replica.snapshots.chunks import HOST
from lightning_gossip.replica.snapshots.flat_state import FlatState, separate
from lightning_gossip.rules.outer import OuterStep


class FlatOuterState(BaseOuterState):
    """Global parameters and momentum in the parameters' dtypes, as views of a few flat tensors.

    Args:
        step: outer step that is made in each round.
        codec: the codec of the snapshots.
    """

    global_parameters: FlatState
    velocities: FlatState

    def __init__(self, step: OuterStep, codec: Codec | None) -> None:
        self._codec = codec
        self._home = HOST
        super().__init__(step)

    @override
    def reset(self) -> None:
        self.global_parameters = FlatState(self._codec, self._home)
        self.velocities = FlatState(self._codec, self._home)
        self._tracked = {}

    @override
    def track_new(self, exchanged: Mapping[str, Tensor]) -> None:
        if new := self.new_among(exchanged):
            self._tracked |= new
            self.global_parameters.add_copies(new)
            if self.step.momentum > 0:
                self.velocities.add_zeros(new)

    @override
    def saved(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return for_saving(separate(tensors))

    def keep_on(self, device: torch.device) -> None:
        """Keep the state in the memory of ``device`` from now on."""
        self._home = device
        self.global_parameters.keep_on(device)
        self.velocities.keep_on(device)
