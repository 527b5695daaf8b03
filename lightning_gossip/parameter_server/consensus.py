"""The consensus model of Downpour SGD: the parameters on the server."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from typing_extensions import override

from lightning_gossip.exchange.consensus import Consensus, squares_to
from lightning_gossip.exchange.flat import FlatBuffer
from lightning_gossip.exchange.models import shared_parameters
from lightning_gossip.membership.collectives import group_rank, group_size


class Server(Protocol):
    """Source of the server's parameters: a :class:`DownpourClient` or :class:`KeptParameters`."""

    @property
    def names(self) -> Collection[str]:
        """Names of the parameters on the server; the same on all ranks."""

    def drain(self) -> None:
        """Wait until the pending pushes of this worker are on the server."""

    def flush(self) -> None:
        """Push all updates of this worker and wait until they are on the server."""

    def pull_now(self, into: Mapping[str, Tensor]) -> None:
        """Copy the server's parameters into tensors of the same names."""


class KeptParameters:
    """Copy of the server's parameters from the end of a training.

    Args:
        names: names of the server's parameters.
        parameters: tensors by name; needed only on ranks that call :meth:`pull_now`.
    """

    def __init__(self, names: Collection[str], parameters: Mapping[str, Tensor]) -> None:
        self.names = names
        self._parameters = parameters

    def drain(self) -> None:
        """Do nothing: no request is pending."""

    flush = drain

    def pull_now(self, into: Mapping[str, Tensor]) -> None:
        """See :meth:`Server.pull_now`."""
        for name in self.names:
            into[name].copy_(self._parameters[name])


class ServerConsensus(Consensus):
    """Consensus model with the server's parameters, and with buffers combined as under gossip.

    Rank 0 pulls the parameters once for all ranks, after all pushes are on the server. Parameters that the server does
    not hold, such as a frozen momentum encoder's, are averaged. All parameters are averaged, as under gossip, if there
    is no server, or if a worker's module no longer contains its replica but, for example, its own moving average.

    Args:
        module: this worker's replica.
        server: function that returns the source of the server's parameters, or None if there is none; the same on all
            ranks.
        barrier: function that waits for all ranks; its argument is the reason.
    """

    def __init__(
        self,
        module: nn.Module,
        server: Callable[[], Server | None],
        barrier: Callable[[str], None],
    ) -> None:
        super().__init__(module)
        self._server = server
        self._barrier = barrier
        self._noted: dict[str, Tensor] | None = None
        self._pulled: dict[str, Tensor] = {}

    @override
    def prepare(self) -> None:
        """Pull the server's parameters on rank 0, so that no rank waits in a collective for a shard."""
        self._pulled = {}
        if (server := self._server()) is not None:
            if self._noted is None:
                server.flush()
            else:  # the module may contain other weights since `note`, which must not be pushed as an update
                server.drain()
            self._barrier("all pushes are on the server")
            if group_rank() == 0:
                self._pulled = self._pull(server)

    def _pull(self, server: Server) -> dict[str, Tensor]:
        values = {name: p.data.clone() for name, p in self._module.named_parameters() if name in server.names}
        server.pull_now(values)
        return values

    @override
    def note(self) -> None:
        if (server := self._server()) is not None:
            server.flush()
        self._noted = {
            name: p.detach().clone() for name, p in shared_parameters(self._module).items() if p.requires_grad
        }

    @override
    def _flag(self) -> bool:
        """Return whether the module's parameters have been replaced since :meth:`note`."""
        noted, self._noted = self._noted or {}, None
        parameters = shared_parameters(self._module)
        return any(name not in parameters or not torch.equal(p, parameters[name]) for name, p in noted.items())

    @override
    def _build(self, parameters: FlatBuffer) -> Tensor:
        server = self._server()
        if server is None or self._flagged:
            return super()._build(parameters)
        views = parameters.views
        # if rank 0 was lost after its pull, another rank is rank 0 now and has to pull again
        values = views if group_rank() else self._pulled or self._pull(server)
        names = [name for name in views if name in server.names]
        own, held = (FlatBuffer.packed({name: tensors[name] for name in names}) for tensors in (views, values))
        squares = torch.zeros(2, dtype=torch.float64)
        for replica, consensus in zip(own.segments, held.segments, strict=True):
            if group_size() > 1:
                dist.broadcast(consensus.view(torch.uint8), src=0)
            squares += squares_to(replica, consensus)
        held.copy_to({name: views[name] for name in names})
        rest = {name: view for name, view in views.items() if name not in server.names}
        averaged = FlatBuffer.packed(rest)
        squares += super()._build(averaged)
        averaged.copy_to(rest)
        return squares
