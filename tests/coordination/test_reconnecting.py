"""Connections to the store that are replaced when they break."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta

import pytest
from helpers.waiting import LIMIT, TIMEOUT, until
from torch.distributed import DistNetworkError, PrefixStore

from benchmarks.shared.proxy import FaultyProxy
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
        until(lambda: store._answer_due < float("inf"))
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
