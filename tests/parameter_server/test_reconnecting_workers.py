"""A worker's link breaks at each point of a request, while the shard lives."""

import threading
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT, until

from lightning_gossip.coordination.store.server import listen
from lightning_gossip.host.helper_thread import ThreadOwner
from lightning_gossip.parameter_server.messages import Refused
from lightning_gossip.parameter_server.protocol import Message, Setup
from lightning_gossip.parameter_server.server.accept import ShardServer
from lightning_gossip.parameter_server.server.session import Session
from lightning_gossip.parameter_server.shard_connection import ShardConnection
from lightning_gossip.transport.header import Header, LinkError
from lightning_gossip.transport.link import link_device

pytestmark = pytest.mark.faults

SIZE = 20_000
SETUP = Setup(1, 0, 1, ("float32",), (SIZE,), 0, survives=True)
HELLO = Header(Message.HELLO, 0, 0), lambda: {"worker": 0, "setup": SETUP.to_json()}


@pytest.fixture
def server():
    store = listen("127.0.0.1", 0, TIMEOUT)
    with closing(ShardServer(store, store.clone, link_device("127.0.0.1"), TIMEOUT)) as server:
        yield server


@pytest.fixture
def connection(server):
    with closing(ThreadOwner("worker")) as threads:
        coordinator = SimpleNamespace(rank=0, timeout=TIMEOUT, lost_after=LOST_AFTER, threads=threads)
        with closing(ShardConnection(server._store, 0, coordinator)) as connection:
            connection.setup = SETUP
            yield connection


@pytest.mark.parametrize("calls", [{0}, {1}, {2}, {3}, {4}, {2, 3, 5}], ids=str)
@pytest.mark.parametrize("point", ["_act_once", "_reply"], ids=["request lost", "answer lost"])
@pytest.mark.parametrize("both", [Message.PUSH_PULL, Message.DUPLEX], ids=["in turn", "duplex"])
def test_each_request_is_carried_out_once(connection, monkeypatch, point, calls, both):
    connection.setup = replace(SETUP, reduction="mean" if both == Message.DUPLEX else "sum")
    method, numbers = getattr(Session, point), count()

    def breaking(*arguments):
        if next(numbers) in calls:
            raise RuntimeError("Connection reset by peer")
        return method(*arguments)

    monkeypatch.setattr(Session, point, breaking)
    kinds = Message.INITIALISE, Message.PUSH, both, Message.PULL, both
    buffers = [torch.full((SIZE,), 10.0**power) for power in range(len(kinds))]
    answers = [connection.submit(HELLO[0], connection.hello)]
    for kind, buffer in zip(kinds, buffers, strict=True):
        answers.append(connection.submit(Header(kind, 0, 0, number=1), [[buffer]].pop))
    assert [answer.result(LIMIT).version for answer in answers][1:] == [0, 1, 2, 2, 3]
    assert [buffer.unique().item() for buffer in buffers[2:]] == [111, 111, 10_111]
    assert connection.link.own != "worker0.1"


def test_an_invalid_request_is_not_repeated(connection):
    connection.submit(*HELLO)
    with pytest.raises(Refused, match="not initialised"):
        connection.submit(Header(Message.PUSH, 0, 0, number=1), lambda: [torch.ones(SIZE)]).result(LIMIT)


def test_the_shard_ends_although_the_thread_of_an_earlier_link_is_stuck(server, connection, monkeypatch):
    reply, numbers, released = Session._reply, count(), threading.Event()

    def stuck_once(*arguments):
        if next(numbers) == 1:
            connection.link.abort()
            released.wait(2 * LIMIT)
        reply(*arguments)

    monkeypatch.setattr(Session, "_reply", stuck_once)
    connection.submit(*HELLO)
    for kind in (Message.PING, Message.BYE):
        connection.submit(Header(kind, 0, 0), lambda: None).exception(LIMIT)
    until(server.registry.everybody_left)
    released.set()


def test_a_request_that_arrives_on_a_replaced_link_is_not_carried_out(connection, monkeypatch):
    act, numbers, repeated, late = Session._act_once, count(), threading.Event(), Future()

    def delayed_once(*arguments):
        if next(numbers) != 1:
            return act(*arguments)
        connection.link.abort()
        repeated.wait(LIMIT)
        try:
            return act(*arguments)
        except LinkError as error:
            late.set_exception(error)
            raise

    monkeypatch.setattr(Session, "_act_once", delayed_once)
    connection.submit(*HELLO)
    for kind in (Message.INITIALISE, Message.PUSH):
        connection.submit(Header(kind, 0, 0, number=1), lambda: [torch.ones(SIZE)]).result(LIMIT)
    repeated.set()
    assert str(late.exception(LIMIT)) == "the worker has reconnected"
    pulled = torch.zeros(SIZE)
    connection.submit(Header(Message.PULL, 0, 0, number=1), lambda: [pulled]).result(LIMIT)
    assert pulled.unique().item() == 2


def test_all_requests_fail_with_the_first_ones_cause_if_the_new_link_stays_silent(connection, monkeypatch):
    connection.submit(*HELLO).result(LIMIT)
    first, second, silent = Future(), Future(), Mock(submit=Mock(return_value=Future()))
    monkeypatch.setattr(connection.link, "submit", Mock(side_effect=[first, second]))
    monkeypatch.setattr(connection, "_open_link", lambda: silent)
    answers = [connection.submit(Header(Message.PING, 0, 0), lambda: None) for _ in range(2)]
    second.set_exception(RuntimeError("the link is closed"))
    first.set_exception(cause := RuntimeError("Connection reset by peer"))
    until(lambda: silent.submit.called)
    monkeypatch.setattr(ShardConnection, "deadline", 0.0)
    assert [answer.exception(LIMIT) for answer in answers] == [cause, cause]
