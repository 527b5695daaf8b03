"""Connections to the store that are replaced when they break."""

import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from types import SimpleNamespace

import pytest
from helpers.waiting import LIMIT, TIMEOUT, until
from torch.distributed import DistNetworkError, PrefixStore

from benchmarks.shared.proxy import FaultyProxy
from lightning_gossip.coordination.store import reconnecting
from lightning_gossip.coordination.store.reconnecting import ReconnectingStore, interruptible_clone
from lightning_gossip.coordination.store.server import listen
from lightning_gossip.coordination.store.watch import client
from lightning_gossip.host import sockets

pytestmark = [pytest.mark.faults, pytest.mark.linux]


@pytest.fixture
def ends():
    server = listen("127.0.0.1", 0, TIMEOUT)
    with closing(FaultyProxy(server.port)) as proxy:
        connection = interruptible_clone(client("127.0.0.1", proxy.port, TIMEOUT))
        with closing(ReconnectingStore(connection, TIMEOUT, timedelta(seconds=0.9), "run")) as store:
            store.add("ready", 1)
            yield PrefixStore("run", server), proxy, store


@pytest.mark.parametrize("fault", ["reset", "forget"])
def test_lost_writes_arrive_in_order_without_a_further_request(ends, fault):
    server, proxy, store = ends
    getattr(proxy, fault)()
    until(lambda: not proxy._live)
    keys = PrefixStore("inner", store)
    keys.set("list", "a")
    keys.append("list", "b")
    keys.set("done", "1")
    until(lambda: store.watch() or server.check(["inner/done"]), look=0.05)
    assert keys.multi_get(["list", "done"]) == [b"ab", b"1"]
    assert keys.delete_key("done")


@pytest.mark.parametrize("pauses", [1, 2])
def test_a_pause_of_this_process_is_no_silence_of_the_store(ends, monkeypatch, pauses):
    """While a C call keeps the GIL, a thread cannot take its answer, and the watching threads may run first."""
    _, _, store = ends
    connection, keys, clock = store.underlying_store, store._keys, SimpleNamespace(now=0.0)
    is_answered, has_gil = threading.Event(), threading.Event()

    def add(*arguments):
        answer = keys.add(*arguments)
        is_answered.set()
        assert has_gil.wait(LIMIT)
        return answer

    monkeypatch.setattr(reconnecting, "time", SimpleNamespace(monotonic=lambda: clock.now))
    store._keys = SimpleNamespace(add=add)
    with ThreadPoolExecutor() as pool:
        request = pool.submit(store.add, "steps", 1)
        assert is_answered.wait(LIMIT)
        for _ in range(pauses):
            clock.now += 100
            store.watch()
            store.watch()
        has_gil.set()
        assert request.result(LIMIT) == 1
    assert store.add("steps", 1) == 2
    assert store.underlying_store is connection


def test_a_later_store_at_the_same_port_gets_no_request(ends):
    _, proxy, store = ends
    later = listen("127.0.0.1", 0, TIMEOUT)
    proxy._target = later.port
    proxy.reset()
    until(lambda: not proxy._live)
    with pytest.raises(DistNetworkError, match="has ended"):
        store.add("steps", 1)
    assert not later.check(["run/steps"])


def test_closing_ends_a_silent_request_and_spares_other_connections(ends):
    _, proxy, store = ends
    proxy.forget()
    scripts = client("127.0.0.1", proxy.port, TIMEOUT)
    with ThreadPoolExecutor() as pool:
        request = pool.submit(store.add, "steps", 1)
        until(lambda: store._silence)
        store.close()
        assert isinstance(request.exception(LIMIT), DistNetworkError)
    assert scripts.add("own", 1) == 1


def test_a_scripts_default_timeout_does_not_reach_the_sockets_that_are_inspected():
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.create_connection(listener.getsockname()) as line:
        socket.setdefaulttimeout(LIMIT)
        try:
            assert len(list(sockets.connected_to(listener.getsockname()[1]))) == 1
        finally:
            socket.setdefaulttimeout(None)
        assert os.get_blocking(line.fileno())
