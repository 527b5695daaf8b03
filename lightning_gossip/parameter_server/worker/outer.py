"""Gossip's outer step (:mod:`~lightning_gossip.rules.outer`) in a worker, with the server as its partner.

Before each push of ``n_push``, the worker makes the outer step and moves to its result y at once, so the push contains
that move. A pull changes the replica by c = θ̃ − R. That is the mixing, which global parameters and momentum absorb.

A push for a validation or a checkpoint has no outer step: the round continues after it.
"""

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_gossip.exchange.gossip.outer import OuterGossip
from lightning_gossip.parameter_server.worker.server_parameters import ServerParameters
from lightning_gossip.replica.snapshots.chunks import copy_all
from lightning_gossip.replica.snapshots.host_copies import overlapped
from lightning_gossip.replica.updates import Moving
from lightning_gossip.replica.writes.record import Edits
from lightning_gossip.rules.mixing import Absorb
from lightning_gossip.rules.outer import OuterStep


class WorkerOuterStep:
    """The outer steps of one worker in one training. Its methods take all parameters of the replica.

    Args:
        step: the outer step.
        held: the parameters on the server.
        edits: knows which parameters the script has edited.
        moving: that of the :class:`~lightning_gossip.exchange.interface.Replica`.
    """

    def __init__(self, step: OuterStep, held: ServerParameters, edits: Edits, moving: Moving) -> None:
        self._gossip = OuterGossip(step, held.trained, edits, codec=None)
        self._layout = held.layout
        self._moving = moving

    def make(self, step: int, parameters: Mapping[str, Tensor]) -> None:
        """Make the outer step of the worker's ``step``, and move the replica to its result."""
        held = self._tracked(parameters)
        proposal = self._gossip.propose(step, held, self._layout)
        with self._moving(parameters) as move:
            self._gossip.complete(proposal, held, move)

    def absorbing(self, parameters: Mapping[str, Tensor]) -> Absorb:
        """Return a function that changes the outer state with each chunk of a pull."""
        return self._gossip.absorbing(self._tracked(parameters), self._layout)

    def restart(self, parameters: Mapping[str, Tensor]) -> None:
        """Begin a round at ``parameters``, without momentum."""
        self._gossip.reset()
        self._tracked(parameters)

    @overlapped()
    def leave_out(self, edited: Collection[str], parameters: Mapping[str, Tensor]) -> None:
        """Begin the round again for the ``edited`` parameters, so that the momentum does not repeat their edit."""
        held = self._tracked(parameters)
        copy_all({name: self._gossip.state.global_parameters[name] for name in edited}, held)

    def keep_on(self, device: torch.device) -> None:
        """Keep the state in the memory of ``device`` from now on."""
        self._gossip.keep_on(device)

    def state_dict(self) -> dict[str, Any]:
        """Return the global parameters and the momentum, as gossip saves them."""
        return self._gossip.state.state_dict()

    def salvage(self) -> dict[str, Any]:
        """Return the momentum for an emergency checkpoint."""
        return self._gossip.salvage()

    def begin(self, parameters: Mapping[str, Tensor], saved: Mapping[str, Any], salvaged: Mapping[str, Any]) -> None:
        """Begin with a :meth:`state_dict`, or at ``parameters`` with a :meth:`salvage`. Either may be empty."""
        if saved:
            self._gossip.state.load_state_dict(saved, parameters)
        else:
            self._gossip.load_salvaged(salvaged, parameters)
        self._tracked(parameters)

    def _tracked(self, parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the parameters on the server, after giving those a state that have none."""
        held = {name: parameters[name] for name in self._layout.shapes}
        self._gossip.state.track_new(held)
        return held
