"""A rank that starts before the store."""

import socket
from datetime import timedelta
from types import SimpleNamespace

import pytest
from helpers.ports import free_port
from helpers.waiting import TIMEOUT
from torch.distributed import DistNetworkError

from lightning_gossip.coordination.store import watch as store_watch
from lightning_gossip.coordination.store.server import listen


def test_a_client_tries_again_at_short_intervals(monkeypatch):
    port, pauses, stores = free_port(), [], []

    def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == 3:
            stores.append(listen("127.0.0.1", port, TIMEOUT))

    monkeypatch.setattr(store_watch, "time", SimpleNamespace(monotonic=store_watch.time.monotonic, sleep=sleep))
    store_watch.client("127.0.0.1", port, TIMEOUT).set("key", "value")
    assert stores[0].get("key") == b"value"
    assert pauses == [0.05] * 3


def test_a_store_that_never_starts_is_named():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(DistNetworkError, match=r"the store at 127\.0\.0\.1:\d+ has not answered for 0\.2 s"):
            store_watch.client(*closed.getsockname(), timedelta(seconds=0.2))
