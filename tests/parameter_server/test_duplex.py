"""A push and a pull that cross on the link. `Replay` and the tests of broken links cover them too."""

from contextlib import closing
from types import SimpleNamespace

import pytest
import torch
from helpers.threaded_ranks import run_ranks
from helpers.threaded_shards import Shards
from torch import nn

from lightning_gossip.parameter_server.duplex import Duplex
from lightning_gossip.parameter_server.exchange import DownpourExchange
from lightning_gossip.parameter_server.protocol import Message, ProtocolError, Setup
from lightning_gossip.rules.push_shares import PushShares
from lightning_gossip.transport.header import Header

MEAN = {"reduction": "mean", "n_push": 1, "n_pull": 1}


@pytest.mark.parametrize("wire_dtype", [None, "bfloat16"])
def test_a_push_during_the_transfer_comes_with_the_next_pull(monkeypatch, wire_dtype):
    """The payloads are large enough for end marks and receipts, and there are two segments."""
    sizes = {torch.float32: 2**21, torch.float64: 3}
    parameters = {str(dtype): nn.Parameter(torch.zeros(size, dtype=dtype)) for dtype, size in sizes.items()}
    receive, other = Duplex.receive, [[torch.full_like(p, 16) for p in parameters.values()]]

    def interleaved(*arguments):
        read = receive(*arguments)
        if other:
            server.shard().push(1, 1, other.pop())
        return read

    def body(rank):
        with closing(server.client(rank, wire_dtype=wire_dtype, **MEAN)) as client:
            client.start(parameters if rank.rank == 0 else {n: nn.Parameter(p.clone()) for n, p in parameters.items()})
            rank.coordinator.barrier("all have started")
            seen = []
            for made in () if rank.rank else (4, 0, 0):
                for parameter in parameters.values():
                    parameter.data += made
                client.end_step(parameters)
                client.drain()
                values = torch.cat(list(parameters.values())).unique().item()
                seen.append((values, client.stats.staleness))
            rank.coordinator.barrier("the first has trained")
            return seen

    monkeypatch.setattr(Duplex, "receive", interleaved)
    monkeypatch.setattr(PushShares, "add", lambda *_: 0.25)
    with Shards(1) as server:
        assert run_ranks(2, body)[0] == [(4, 1), (4 / 4, 1), (4 / 4 + 16 / 4, 0)]


@pytest.mark.parametrize(
    ("reduction", "kind", "nbytes", "message"),
    [
        ("sum", Message.DUPLEX, 12, "does not suit this shard"),
        ("mean", Message.CODED_DUPLEX, 12, "does not suit this shard"),
        ("mean", Message.DUPLEX, 16, "expected 12 bytes"),
    ],
)
def test_an_invalid_request_is_rejected_before_anything_is_read_or_sent(reduction, kind, nbytes, message):
    setup = Setup(1, 0, 1, ("float32",), (3,), 0, reduction=reduction)
    with pytest.raises(ProtocolError, match=message):
        Duplex(None, setup, None).receive(Header(kind, 1, nbytes, setup.fingerprint, 1), None, setup.allocate())


@pytest.mark.parametrize(
    ("nodes", "started", "given", "expected"),
    [(1, 2, None, False), (1, 0, None, False), (2, 2, None, False), (2, 1, None, True), (1, 0, ("a:1", "b:2"), True)],
)
def test_a_worker_takes_turns_if_it_knows_all_shards_to_be_on_its_node(nodes, started, given, expected):
    worker = SimpleNamespace(
        _settings=SimpleNamespace(shard_addresses=given),
        _membership=SimpleNamespace(place=SimpleNamespace(nodes=nodes)),
        _addresses=("a:1", "b:2"),
        processes=[None] * started,
    )
    assert DownpourExchange._has_remote_shards.fget(worker) == expected
