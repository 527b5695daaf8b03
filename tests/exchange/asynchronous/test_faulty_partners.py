"""A partner sends the wrong message, has other parameters, or fails in the middle of an exchange."""

import threading
from contextlib import closing
from unittest.mock import Mock

import pytest
import torch
from helpers.threaded_ranks import run_ranks
from helpers.waiting import LIMIT, until
from torch import nn

from lightning_gossip.coordination.barrier import Process
from lightning_gossip.exchange.asynchronous import peers as peers_module
from lightning_gossip.exchange.asynchronous.agreement import Message, Phase, Side, Step
from lightning_gossip.exchange.asynchronous.payloads import accept
from lightning_gossip.rules.mixing import ElasticMixing, PullMixing, PushMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.header import Header, LinkError
from lightning_gossip.transport.interface import PartnerLost

WAITS = {
    "instead of a request": lambda peers, link, own: peers._serve(1, link),
    "answered with a message": lambda peers, link, own: peers._request(link, 1, own, 1),
    "after an answer": lambda peers, link, own: accept(link, own),
    "instead of an acknowledgement": lambda peers, link, own: peers.payloads.transfer(link, own, None, 1, pytest.fail),
}


@pytest.fixture(autouse=True)
def _only_the_test_opens_links_and_ends_requests(monkeypatch):
    monkeypatch.setattr("lightning_gossip.exchange.asynchronous.exchange.GREETED", 0)
    monkeypatch.setattr(peers_module, "ANSWER_TIMEOUT", LIMIT)


def run_pair(body, rule=None, sizes=(2, 2)):
    """Call ``body`` with rank 0's exchange, while rank 1 only answers. Return the weights, at first 0 and 1."""
    both = threading.Barrier(2)

    def run(rank):
        theta = nn.Parameter(torch.full((sizes[rank.rank],), float(rank.rank)))
        schedule = Schedule("uniform", period=2)
        with closing(rank.asynchronous(schedule, rule or ElasticMixing(0.5), {"theta": theta})) as exchange:
            exchange.begin_step()
            exchange.end_step()
            both.wait(LIMIT)
            try:
                if rank.rank == 0:
                    body(exchange)
            finally:
                both.wait(LIMIT)
        return theta.unique().item()

    return run_ranks(2, run)


@pytest.mark.parametrize("complaint", WAITS)
def test_a_message_out_of_turn_fails_the_link(complaint):
    link = Mock(receive_header=Mock(return_value=Header(Message.PAYLOAD, 1, 0)))

    def body(exchange):
        with pytest.raises(LinkError, match=complaint):
            WAITS[complaint](exchange._partners, link, exchange._partners._copy("own"))

    assert run_pair(body) == [0, 1]


@pytest.mark.parametrize("side", [Side(0), Side(0).request(2).side], ids=["idle", "with another rank"])
def test_the_rest_of_an_exchange_that_has_ended_is_ignored(side):
    assert side.decline() == Step(side)
    for message in (Message.GO, Message.CANCELLED, Message.PAYLOAD, Message.RECEIVED):
        assert side.receive(message, sender=1, leader=1) == Step(side)


@pytest.mark.parametrize("rule", [ElasticMixing(0.5), PullMixing(), PushMixing()], ids=["elastic", "pull", "push"])
def test_partners_with_other_parameters_skip_their_exchanges_and_warn_once(rule, caplog):
    def body(exchange):
        for _ in range(6):
            exchange.begin_step()
            until(lambda: not exchange.in_flight)
            exchange.end_step()
        assert (exchange.stats.rounds, exchange.stats.exchanges, exchange.stats.bytes_sent) == (3, 0, 0)

    assert run_pair(body, rule, sizes=(2, 3)) == [0, 1]
    assert caplog.text.count("different trainable parameters") == 2


def test_a_broken_transfer_ends_a_run_without_min_replicas():
    def body(exchange):
        exchange.coordinator.check_cause = Mock()  # it would wait for rank 1 to report an error
        exchange._partners.payloads.transfer = Mock(side_effect=RuntimeError("Connection reset by peer"))
        exchange.begin_step()
        with pytest.raises(PartnerLost, match="rank 0 lost its partner rank 1 at step 2"):
            until(exchange._partners.check)

    assert run_pair(body) == [0, 1]


def test_a_barrier_waits_for_a_stalled_transfer_only_until_the_timeout():
    def body(exchange):
        exchange._partners._side = Side(0, phase=Phase.TRADING, partner=1)
        exchange.coordinator.is_overdue = Mock(return_value=True)
        with pytest.raises(PartnerLost, match=r"lost its partner rank 1 .* stayed silent"):
            exchange.pause()

    assert run_pair(body) == [0, 1]


@pytest.mark.parametrize("restarts", ["before the error", "during the verdict"])
def test_the_broken_link_of_a_predecessor_does_not_end_an_exchange_with_the_restarted_rank(restarts):
    def body(exchange):
        peers = exchange._partners
        predecessor = peers._know(Process(1, 0))
        peers._side = trading = Side(0, phase=Phase.TRADING, partner=1)

        def restart(*_):
            peers._known[1] = Process(1, 1)
            return False

        exchange.coordinator.continues_without = restart
        if restarts == "before the error":
            restart()
        peers._fail(Mock(), predecessor, RuntimeError("Connection reset by peer"))
        assert (peers._side, peers._failure) == (trading, None)

    assert run_pair(body) == [0, 1]
