"""Downpour's exchange without a module and a membership: on a coordinator, with the parameters that a call names."""

from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np

from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.parameter_server.exchange import DownpourExchange
from lightning_gossip.parameter_server.scheme import Downpour
from lightning_gossip.parameter_server.shard_links import connect_store
from lightning_gossip.parameter_server.worker.pending_requests import PendingRequests
from lightning_gossip.replica.updates import unobserved
from lightning_gossip.replica.writes.record import Writes

DEFAULTS = {
    "n_push": 5,
    "n_pull": 5,
    "server_optimizer": None,
    "max_staleness": None,
    "warmup_steps": 0,
    "reduction": "sum",
}


def rounded(values, wire_dtype):
    """Return one shard's part of a compressed message as its receiver decodes it, computed with NumPy."""
    if wire_dtype is None:
        return values
    if wire_dtype == "float32":
        return values.astype(np.float32).astype(np.float64)
    blocks = np.pad(values, (0, -len(values) % 128)).reshape(-1, 128)
    scales = (abs(blocks).max(1, keepdims=True) / {"int4": 7, "int8": 127}[wire_dtype]).astype(np.float32)
    return (np.round(blocks / np.where(scales, scales, 1)) * scales).ravel()[: len(values)]


class Client:
    """One worker. It saves and loads its own state apart from the server's, and tests place the barriers."""

    def __init__(self, addresses, coordinator, connect=connect_store, nonfinite="error", optimizers=tuple, **arguments):
        scheme = Downpour(shards=1, shard_addresses=addresses, **DEFAULTS | arguments)
        self.parameters = {}
        self.replica = SimpleNamespace(
            parameters=lambda: self.parameters, nonfinite=nonfinite, optimizers=optimizers, on_heal=lambda: None
        )
        self.replica.moving, self.replica.writes = unobserved, Writes(self.replica.parameters)
        membership = SimpleNamespace(
            coordinator=coordinator,
            elastic=isinstance(coordinator, ElasticCoordinator),
            failed=False,
            members=(None,),  # no worker is the first, so `state_dict` leaves out the server's state
            place=coordinator,
        )
        self.exchange = DownpourExchange(scheme, scheme._optimizer, self.replica, membership, addresses, [], connect)

    def __getattr__(self, name):
        return getattr(self.exchange, name)

    def _with(self, parameters):
        self.parameters = parameters
        return self.exchange

    def start(self, parameters, server_state=None):
        self._with(parameters)._begin(server_state)

    def start_again(self, parameters):
        self._with(parameters).restart()

    def end_step(self, parameters):
        self._with(parameters).end_step()

    def end_warmup(self, parameters):
        self._with(parameters).pause()

    def finish(self, parameters):
        self._with(parameters).finish()

    def drain(self):
        self.exchange.discard()

    def abandon(self):
        self.exchange.load_state_dict({"step": self.step})

    def pulled(self):
        return self.exchange._running().pulled()

    def state_dict(self):
        return self.exchange.state_dict()["worker"]

    def server_state(self):
        return self.exchange._server_state()

    def load_state_dict(self, state):
        """Let the next `start` resume from the result of `state_dict`, or join with that of `state_to_join`."""
        if "joins" in state:
            self.exchange.load_state_dict(state)
        else:
            self.exchange._loaded = state


@dataclass(frozen=True)
class Answered:
    """Record of an acknowledged push or an applied pull. The records of a run are enough to replay it.

    Attributes:
        kind: ``"push"`` or ``"pull"``.
        asked: step at whose end the request was sent.
        step: step at whose end the acknowledgement was noticed or the pull was applied.
        versions: version of each shard that the push made or the pull read.
        staleness: staleness of a push.
        is_duplex: whether a pull was read before the push of the same request.
    """

    kind: str
    asked: int
    step: int
    versions: tuple[int, ...]
    staleness: int = 0
    is_duplex: bool = False


class RecordedRequests(PendingRequests):
    """Stands in for its base class, and keeps an `Answered` for each push and pull."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.answers, self._asked = [], {}

    def _send_push(self, parameters, pull, coded=False):
        self._asked |= dict.fromkeys(["push", "pull"] if pull else ["push"], self.links.clock())
        super()._send_push(parameters, pull, coded)

    def _request_pull(self):
        self._asked["pull"] = self.links.clock()
        return super()._request_pull()

    def _request_parameters(self, into):
        if into is self.update.spare:  # else a pull is pending, and this request is none
            self._asked["pull"] = self.links.clock()
        return super()._request_parameters(into)

    def _note_push(self, positions):
        super()._note_push(positions)
        self._record("push", positions, self.stats.staleness)

    def _note_pull(self, positions):
        super()._note_pull(positions)
        self._record("pull", positions, 0)

    def _record(self, kind, positions, staleness):
        is_duplex = kind == "pull" and positions[0].value is not None
        versions = tuple(position.version - is_duplex * (1 + position.missed) for position in positions)
        self.answers.append(Answered(kind, self._asked[kind], self.links.clock(), versions, staleness, is_duplex))
