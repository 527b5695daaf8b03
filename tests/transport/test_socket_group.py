"""The connection of a link on macOS and Windows, when other programs connect to its port."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from helpers.waiting import TIMEOUT

from lightning_gossip.transport.socket_group import SocketGroup


@pytest.mark.parametrize(
    ("count", "sent"),
    [(1, None), (1, b""), (1, b"GET /"), (1, b"0" * 1000), (70, b"")],
    ids=["closes", "silent", "short", "long", "many"],
)
def test_strangers_that_connect_first_are_ignored(count, sent):
    store = dist.HashStore()
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        listening = pool.submit(SocketGroup, store, 0, "127.0.0.1", TIMEOUT, lambda: None)
        port = int(store.get("address").split()[1])
        for _ in range(count):
            stranger = stack.enter_context(socket.create_connection(("127.0.0.1", port), 20))
            if sent is None:
                stranger.close()
            else:
                stranger.sendall(sent)
        sender = stack.enter_context(closing(SocketGroup(store, 1, "127.0.0.1", TIMEOUT, lambda: None)))
        sender.send([torch.arange(5.0)], 0, 7).wait(TIMEOUT)
        receiver = stack.enter_context(closing(listening.result()))
        receiver.recv([received := torch.zeros(5)], 1, 7).wait(TIMEOUT)
    assert received.tolist() == [0, 1, 2, 3, 4]


def test_the_wait_for_the_other_end_has_a_timeout():
    with pytest.raises(RuntimeError, match="Timed out"):
        SocketGroup(dist.HashStore(), 0, "127.0.0.1", timedelta(seconds=0.1), lambda: None)
