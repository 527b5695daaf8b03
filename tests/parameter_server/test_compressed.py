"""Downpour with `wire_dtype`, against a replay of its messages in NumPy."""

from collections import Counter
from contextlib import closing
from functools import partial
from itertools import pairwise
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from helpers.downpour_client import Client, rounded
from helpers.threaded_ranks import run_ranks
from helpers.threaded_shards import Shards
from helpers.waiting import LOST_AFTER, TIMEOUT
from torch import nn

from lightning_gossip import DownpourStrategy
from lightning_gossip.compression.sparse_sign import SparseSign
from lightning_gossip.coordination.store.server import listen
from lightning_gossip.parameter_server import differences, shard_links
from lightning_gossip.parameter_server.protocol import EXACT
from lightning_gossip.parameter_server.server.accept import ShardServer
from lightning_gossip.parameter_server.server.session import Session
from lightning_gossip.parameter_server.shard_connection import ShardConnection
from lightning_gossip.transport.link import link_device

SIZE, WORKERS, STEPS = 9001, 2, 12
INITIAL = np.random.default_rng(0).normal(size=SIZE)


@pytest.fixture(autouse=True)
def several_chunks(monkeypatch):
    monkeypatch.setattr(differences, "CPU_CHUNK", 4096)


def gradient(theta, rank, step):
    return theta - rank + np.random.default_rng([rank, step]).normal(size=SIZE)


def train(make_client):
    """Return each worker's parameters after each step, and the server's at the end. The workers take turns."""

    def body(rank):
        parameters, path = {"theta": nn.Parameter(torch.tensor(INITIAL + rank.rank))}, []
        theta, velocity = parameters["theta"].detach().numpy(), 0
        with closing(make_client(rank)) as client:
            client.start(parameters)
            for step in range(1, STEPS + 2):
                for turn in range(WORKERS):
                    rank.coordinator.barrier("next turn")
                    if turn == rank.rank and step > STEPS:
                        client.finish(parameters)
                    elif turn == rank.rank:
                        velocity = 0.5 * velocity + gradient(theta, turn, step)
                        theta -= 0.05 * velocity
                        client.end_step(parameters)
                        client.drain()
                        path.append(theta.copy())
            rank.coordinator.barrier("all pushed")
            return [*path, client.pulled().views["theta"].numpy().copy()]

    return run_ranks(WORKERS, body)


def replay(wire_dtype, n_push, n_pull, shards=1, weight=1.0, momentum=0.0, breaks=(), duplex=False, repeats=True):
    """Return what `train` should. `breaks` has the rank and step of each request during which a link breaks.

    With `duplex`, a pull is read before its push, unless a link breaks after that push and so nothing `repeats` it.
    """

    def sent(values):
        cuts = pairwise(SIZE * shard // shards for shard in range(shards + 1))
        return np.concatenate([rounded(values[begin:end], wire_dtype) for begin, end in cuts])

    server, server_velocity = INITIAL, 0
    start = {"theta": INITIAL, "base": INITIAL, "seen": INITIAL, "velocity": 0, "answer": None}
    workers = [SimpleNamespace(**start, path=[]) for _ in range(WORKERS)]
    for step in range(1, STEPS + 2):
        for rank, own in enumerate(workers):
            if not (is_last := step > STEPS):
                own.velocity = 0.5 * own.velocity + gradient(own.theta, rank, step)
                own.theta = own.theta - 0.05 * own.velocity
            if own.answer is not None:
                own.theta, own.base, own.answer = own.theta + (own.answer - own.base), own.answer, None
            own.path.append(own.theta)
            read, share = server, 0
            if is_last or step % n_push == 0:
                push = own.theta - own.base if is_last else sent(own.theta - own.base)
                server_velocity = momentum * server_velocity + weight * push
                server, own.base = server + server_velocity, own.base + push
                is_early = duplex and (repeats or (rank, step) not in breaks)
                read, share = (read, weight * push) if is_early else (server, 0)
            if (rank, step) in breaks:
                own.seen = None
            if step % n_pull == 0:
                own.seen = read if own.seen is None else own.seen + sent(read - own.seen)
                own.answer = own.seen + share
    return [[*own.path[:-1], server] for own in workers]


@pytest.mark.parametrize("wire_dtype", ["int4", "int8", "float32"])
@pytest.mark.parametrize(
    ("periods", "arguments", "rule"),
    [
        ((2, 3), {"reduction": "sum"}, {}),
        ((1, 1), {"reduction": "mean"}, {"weight": 0.5, "duplex": True}),
        ((3, 2), {"server_optimizer": partial(torch.optim.SGD, lr=1.0, momentum=0.5)}, {"momentum": 0.5}),
    ],
    ids=["sum", "mean", "optimizer"],
)
def test_workers_and_shards_equal_the_replay(wire_dtype, periods, arguments, rule):
    with Shards(2) as server:
        found = train(partial(server.client, wire_dtype=wire_dtype, n_push=periods[0], n_pull=periods[1], **arguments))
    np.testing.assert_array_equal(found, replay(wire_dtype, *periods, shards=2, **rule))


@pytest.mark.faults
@pytest.mark.parametrize("point", ["_act_once", "_reply"], ids=["request lost", "answer lost"])
@pytest.mark.parametrize(
    ("periods", "reduction", "rule"),
    [((2, 3), "sum", {}), ((1, 1), "mean", {"weight": 0.5, "duplex": True})],
    ids=["sum", "duplex"],
)
def test_they_equal_the_replay_across_broken_connections(monkeypatch, point, periods, reduction, rule):
    breaks = {(0, 2), (1, 3), (0, 6), (1, 8)}  # a push, a pull, both, and a second time
    method, attempts = getattr(Session, point), Counter()

    def breaking(session, *arguments):
        header = arguments[point == "_act_once"]
        if header.kind in EXACT:
            attempts[request := (session.worker, header.step)] += 1
            if request in breaks and attempts[request] == 1:
                raise RuntimeError("Connection reset by peer")
        return method(session, *arguments)

    def as_with_min_replicas(store, worker, coordinator):
        own = SimpleNamespace(rank=worker, timeout=TIMEOUT, lost_after=LOST_AFTER, threads=coordinator.threads)
        return ShardConnection(store, worker, own)

    monkeypatch.setattr(Session, point, breaking)
    monkeypatch.setattr(shard_links, "ShardConnection", as_with_min_replicas)
    store = listen("127.0.0.1", 0, TIMEOUT)
    arguments = {"wire_dtype": "int4", "n_push": periods[0], "n_pull": periods[1]}
    client = partial(Client, [f"127.0.0.1:{store.port}"], reduction=reduction, **arguments)
    with closing(ShardServer(store, store.clone, link_device("127.0.0.1"), TIMEOUT)):
        found = train(lambda rank: client(rank.coordinator))
    np.testing.assert_array_equal(found, replay(**arguments, **rule, breaks=breaks, repeats=point == "_act_once"))
    assert not np.allclose(found, replay(**arguments, **rule))


@pytest.mark.parametrize("wire_dtype", ["int4", "int8", "bfloat16", torch.float16])
@pytest.mark.parametrize("resumes", [False, True])
def test_the_last_push_leaves_nothing_behind(wire_dtype, resumes):
    """The last step has pushed, and a pull has followed. Some segments have fewer elements than there are shards."""
    sizes = {torch.float32: SIZE, torch.float64: 2, torch.complex64: 5, torch.bfloat16: 300}
    parameters = {str(dtype): nn.Parameter(torch.zeros(size, dtype=dtype)) for dtype, size in sizes.items()}
    changes = {name: torch.rand_like(parameter) for name, parameter in parameters.items()}

    def body(rank):
        with closing(server.client(rank, n_push=1, n_pull=1, reduction="mean", wire_dtype=wire_dtype)) as client:
            client.start(parameters)
            for name, change in changes.items():
                parameters[name].data += change
            client.end_step(parameters)
            if resumes:
                client.load_state_dict(client.state_dict())
                client.start(parameters, client.server_state())
            for _ in range(2):
                client.finish(parameters)
            assert client.stats.pushes == 2
            return client.pulled().views

    with Shards(3) as server:
        for name, found in run_ranks(1, body)[0].items():
            torch.testing.assert_close(found, changes[name], rtol=0, atol=2 * torch.finfo(found.dtype).eps)


@pytest.mark.parametrize(("wire_dtype", "nbytes"), [("int4", 1088), ("bfloat16", 4096), ("float32", 8192)])
def test_both_directions_are_compressed_except_the_first_pull_after_a_resume(monkeypatch, wire_dtype, nbytes):
    reply, answers, parameters = Session._reply, [], {"theta": nn.Parameter(torch.zeros(2048))}

    def counting(session, header, payload="nothing", value=None, layout=0):
        answers.extend(part.nbytes for part in (value if payload == "parameters" else ()))
        reply(session, header, payload, value, layout)

    def body(rank):
        with closing(server.client(rank, n_push=1, n_pull=1, wire_dtype=wire_dtype)) as client:
            client.start(parameters)
            for step in range(4):
                if step == 2:
                    client.load_state_dict(client.state_dict())
                    client.start(parameters, client.server_state())
                client.end_step(parameters)
                client.drain()
            return client.stats.bytes_sent

    monkeypatch.setattr(Session, "_reply", counting)
    with Shards(1) as server:
        assert run_ranks(1, body) == [4 * nbytes]
    assert answers == [nbytes, nbytes, 8192, nbytes]


@pytest.mark.parametrize("value", ["int3", SparseSign(3)], ids=str)
def test_only_the_named_codecs_are_accepted(value):
    with pytest.raises(ValueError, match=r"`wire_dtype` must be one of .*'int4'.*got") as error:
        DownpourStrategy(wire_dtype=value)
    assert "`Codec`" not in str(error.value)
