"""Links: their use of the run's store, how they are closed, and malformed headers."""

import os
import socket
import stat
import threading
from contextlib import suppress
from typing import Any

import pytest
import torch
from helpers.threaded_ranks import Rank, run_ranks
from helpers.waiting import LIMIT, TIMEOUT, until
from torch import nn
from torch.distributed import HashStore, PrefixStore, TCPStore

from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.header import Header, Kind, LinkError
from lightning_gossip.transport.link import Link, link_device
from lightning_gossip.transport.link_pool import Links


def connections(port: int) -> int:
    """Count this process's sockets that are connected to ``port``; the kernel's table changes while it is read."""
    found = 0
    for descriptor in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(int(descriptor)).st_mode):
                with socket.socket(fileno=os.dup(int(descriptor))) as own:
                    found += own.getpeername()[1:2] == (port,)
    return found


@pytest.mark.linux
def test_all_links_of_a_process_share_its_connection_to_the_store() -> None:
    ends = 6
    server = TCPStore("127.0.0.1", 0, None, True, TIMEOUT, wait_for_workers=False)
    processes = [Links(server.clone(), f"rank{rank}", TIMEOUT) for rank in range(ends)]
    before = connections(server.port)
    assert before >= ends
    arriving = []
    for rank, links in enumerate(processes):  # all at once, to provoke conflicts
        for peer in set(range(ends)) - {rank}:
            link = links.to(f"rank{peer}")

            def greet(link: Link = link, rank: int = rank) -> int:
                link.send(Header(Kind.SAME_HOST, rank, 0))
                step = link.receive_header().step
                link.flush()
                return step

            arriving.append((peer, link.submit(greet)))
    assert all(future.result(LIMIT) == peer for peer, future in arriving)
    assert connections(server.port) == before
    for links in processes:
        links.close()


@pytest.mark.linux
def test_a_link_is_closed_while_gloo_waits_for_the_other_ends_address() -> None:
    store = HashStore()
    PrefixStore("link/a/b", store).set("b", "here")  # and never again
    link = Link(store, link_device(), "a", "b", TIMEOUT)
    future = link.submit(lambda: link.receive_header())
    until(lambda: store.check(["link/a/b/0/0"]))
    link.close()
    assert link.has_ended
    with pytest.raises(LinkError, match="the link between a and b is closed"):
        future.result(LIMIT)


def test_links_leave_no_keys_behind() -> None:
    server = TCPStore("127.0.0.1", 0, None, True, TIMEOUT, wait_for_workers=False)
    for generation in range(3):
        ends = [Links(server.clone(), own, TIMEOUT) for own in "ab"]
        for end in ends:
            end.reset(generation)
        there, back = (links.to(peer) for links, peer in zip(ends, "ba", strict=True))

        def request(link: Link = there, step: int = generation) -> int:
            link.send(Header(Kind.SAME_HOST, step, 0))
            return link.receive_header().step

        def answer(link: Link = back) -> None:
            step = link.receive_header().step
            link.send(Header(Kind.SAME_HOST, step + 1, 0))
            link.flush()

        answered = back.submit(answer)
        assert there.submit(request).result(LIMIT) == generation + 1
        answered.result(LIMIT)
        for end in ends:
            end.close()
        assert server.num_keys() == 0


def test_a_failed_link_ends_its_thread_without_being_closed() -> None:
    link = Link(HashStore(), link_device(), "a", "b", TIMEOUT)
    asked = threading.Event()

    def fails() -> None:
        asked.wait(LIMIT)
        raise ValueError("no more")

    failing, behind = link.submit(fails), link.submit(lambda: "never done")
    asked.set()
    with pytest.raises(ValueError, match="no more"):
        failing.result(LIMIT)
    for future in (behind, link.submit(lambda: "nor this")):
        with pytest.raises(LinkError, match="the link between a and b is closed"):
            future.result(LIMIT)
    assert link.is_closed
    until(lambda: all(thread.name != "link-a-b" for thread in threading.enumerate()))


@pytest.mark.parametrize("shared_memory", [pytest.param(True, marks=pytest.mark.linux), False])
def test_peers_that_share_memory_close_their_link(shared_memory: bool) -> None:
    def link_threads(prefix: str) -> int:
        return sum(thread.name.startswith(prefix) for thread in threading.enumerate())

    def body(rank: Rank) -> int:
        before = link_threads(f"link-rank{rank.rank}-")
        rank.coordinator.barrier("the start")
        parameters = {"w": nn.Parameter(torch.full((8,), float(rank.rank)))}
        exchange = rank.exchange(Schedule("exponential"), ElasticMixing(0.5), parameters, shared_memory)
        for _ in range(6):
            exchange.begin_step()
            exchange.end_step()
        rank.coordinator.barrier("all have seen each partner more than once")
        now = link_threads(f"link-rank{rank.rank}-")
        rank.coordinator.barrier("all have counted")
        return now - before

    assert run_ranks(4, body) == [0 if shared_memory else 2] * 4


@pytest.mark.parametrize(
    "sent",
    [
        Header(Kind.SNAPSHOT, 2, 64, 7),  # another step
        Header(Kind.SNAPSHOT, 1, 128, 7),  # larger than the buffer: gloo would abort the process
        Header(99, 1, 64, 7),  # unknown kind
        Header(Kind.SNAPSHOT, 1, 64, 8),  # another layout
    ],
)
def test_an_unexpected_header_leaves_the_buffer_unchanged(sent: Header) -> None:
    expected = Header(Kind.SNAPSHOT, 1, 64, 7)
    seen = threading.Event()

    def body(rank: Rank) -> Any:
        link = rank.links.to(f"rank{1 - rank.rank}")
        if rank.rank == 0:
            link.submit(lambda: link.send(sent, torch.ones(sent.nbytes, dtype=torch.uint8))).result(LIMIT)
            seen.wait(LIMIT)  # the link stays open
            return None
        incoming = torch.zeros(64, dtype=torch.uint8)

        def receive() -> None:
            header = link.receive_header()
            if header != expected:
                raise LinkError(f"{header}")
            link.receive(incoming)

        with pytest.raises(LinkError, match="Header"):
            link.submit(receive).result(LIMIT)
        with pytest.raises(LinkError, match="is closed"):
            link.submit(receive).result(LIMIT)
        seen.set()
        return incoming.sum().item()

    assert run_ranks(2, body)[1] == 0


def test_an_invalid_header_is_rejected() -> None:
    with pytest.raises(LinkError, match="not from this version of lightning-gossip"):
        Header.from_tensor(torch.arange(8))
    header = Header(1, 2, 3, 4, 5, 6)
    assert Header.from_tensor(header.to_tensor()) == header


@pytest.mark.linux
def test_payloads_do_not_wait_for_the_header() -> None:
    store, header, checked = HashStore(), Header(Kind.SNAPSHOT, 1, 4), []
    early, late = (Link(store, link_device(), *ends, TIMEOUT) for ends in ("ab", "ba"))
    payloads = torch.arange(16, dtype=torch.uint8).view(4, 4)

    def trade() -> None:
        early.expect_header(checked.append)
        early.swap(payloads[0], payloads[1])

    def send_header_last() -> None:
        late.swap(payloads[2], payloads[3])
        late.send(header)
        late.flush()

    for job in (early.submit(trade), late.submit(send_header_last)):
        job.result(LIMIT)
    early.close(), late.close()
    assert checked == [header]
    assert payloads[:, 0].tolist() == [0, 8, 8, 0]
