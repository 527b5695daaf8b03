"""A link that breaks in the middle of a payload frees the threads of both ends long before the timeout."""

import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from helpers.waiting import LIMIT, SOON, TIMEOUT
from torch.distributed import HashStore

from lightning_gossip.exchange.asynchronous.agreement import Message
from lightning_gossip.exchange.asynchronous.peers import PeerExchanges
from lightning_gossip.transport.header import Header, Kind
from lightning_gossip.transport.link import Link, link_device


@pytest.fixture
def ends():
    store = HashStore()
    links = [Link(store, link_device("127.0.0.1"), *names, TIMEOUT) for names in ("ab", "ba")]
    yield links
    for link in links:
        link.close()


@pytest.mark.parametrize("closed", [0, 1], ids=["sender", "receiver"])
@pytest.mark.parametrize("swaps", [True, False], ids=["swap", "send"])
def test_both_ends_notice_a_break_in_a_payload(ends, swaps, closed):
    sender, receiver = ends
    sent, received = (torch.empty(2**28, dtype=torch.uint8) for _ in range(2))  # most pages are never touched
    sent[0], sent[-1], received[0], received[-1] = 1, 1, 0, 0
    if swaps:
        jobs = sender.submit(lambda: sender.swap(sent, None)), receiver.submit(lambda: receiver.swap(None, received))
    else:
        jobs = (
            sender.submit(lambda: (sender.send(Header(Kind.STATE, 0, sent.nbytes), sent), sender.flush())),
            receiver.submit(lambda: (receiver.receive_header(), receiver.receive(received))),
        )
    while not (received[0] or jobs[1].done()):
        time.sleep(0.0005)
    ends[closed].close(0)
    errors = [job.exception(SOON) for job in jobs]
    assert errors[1] is not None or received[-1] == 1  # gloo may finish before it lets another thread close the link


@pytest.mark.parametrize("sizes", [(2**14 - 1, 2**14), (2**22, 2**22), (2**22, 1), (2**22 - 1, 2**22 + 1)])
def test_payloads_around_the_thresholds_arrive(ends, sizes):
    def trade(index):
        incoming = torch.zeros(sizes[1 - index], dtype=torch.uint8)
        for value in (1, 2, 3):
            ends[index].swap(torch.full((sizes[index],), value, dtype=torch.uint8), incoming)
            assert incoming.min() == incoming.max() == value

    for job in (ends[0].submit(lambda: trade(0)), ends[1].submit(lambda: trade(1))):
        job.result(LIMIT)


def test_asynchronous_gossip_does_not_wait_for_the_send_of_a_header(ends):
    sender, receiver = ends
    peers = Mock(current=lambda: SimpleNamespace(step=7))
    receiver.submit(lambda: receiver.swap(None, None))  # it connects, and receives nothing
    sender.submit(lambda: PeerExchanges._send_message(peers, sender, Message.CANCELLED)).result(SOON)
    assert receiver.submit(receiver.receive_header).result(LIMIT) == Header(Message.CANCELLED, 7, 0)
