"""Large payloads cross links and shared memory in pieces, and count only when they are complete."""

import threading

import pytest
import torch
from helpers.waiting import LIMIT, SOON, TIMEOUT
from hypothesis import given
from hypothesis import strategies as st
from torch.distributed import HashStore

from lightning_gossip.host import systems
from lightning_gossip.transport.header import Header, Kind
from lightning_gossip.transport.link import Link, link_device
from lightning_gossip.transport.pairwise.shared_memory import LocalBuffer, RemoteBuffer
from lightning_gossip.transport.pieces import LEAST_BYTES, MOST, Pipeline, pieces

NBYTES = 2 * LEAST_BYTES + 100


@given(st.integers(0, 2**40))
def test_a_few_aligned_pieces_cover_a_payload(nbytes):
    cut = pieces(nbytes)
    assert 1 <= len(cut) <= MOST
    assert [where.start for where in cut] == [0, *(where.stop for where in cut[:-1])]
    assert cut[-1].stop == nbytes
    assert all(where.stop - where.start >= LEAST_BYTES and where.stop % 64 == 0 for where in cut[:-1])


@pytest.fixture(params=["gloo", "socket"])
def ends(request):
    if request.param == "gloo" and not systems.gloo_wakes_waits():
        pytest.skip("links use sockets here")
    store = HashStore()
    address = "127.0.0.1"
    devices = [link_device(address) if request.param == "gloo" else address for _ in range(2)]
    links = [Link(store, device, *names, TIMEOUT) for device, names in zip(devices, ("ab", "ba"), strict=True)]
    yield links
    for link in links:
        link.close()


def test_each_piece_is_sent_once_it_is_written_and_reported_once_it_has_arrived(ends):
    def trade(index):
        outgoing, incoming = torch.zeros(2, NBYTES, dtype=torch.uint8)
        arrived = []

        def write(end):
            outgoing[:end] = 1 + index

        def note(where):
            arrived.append((where, incoming[where].unique().tolist()))

        ends[index].swap(outgoing, incoming, Pipeline(write, note))
        return arrived

    jobs = [end.submit(lambda index=index: trade(index)) for index, end in enumerate(ends)]
    for job, value in zip(jobs, (2, 1), strict=True):
        assert job.result(LIMIT) == [(where, [value]) for where in pieces(NBYTES)]


@pytest.mark.linux
def test_the_first_piece_arrives_before_the_second_is_written_and_a_break_then_fails_the_transfer():
    store = HashStore()
    sender, receiver = (Link(store, link_device("127.0.0.1"), *names, TIMEOUT) for names in ("ab", "ba"))
    outgoing, incoming = torch.zeros(2, NBYTES, dtype=torch.uint8)
    has_arrived = threading.Event()

    def write(end):
        if end > LEAST_BYTES:
            raise RuntimeError("killed" if has_arrived.wait(LIMIT) else "no piece has arrived")

    sending = sender.submit(lambda: sender.swap(outgoing, None, Pipeline(write)))
    receiving = receiver.submit(lambda: receiver.swap(None, incoming, Pipeline(write, lambda _: has_arrived.set())))
    assert str(sending.exception(LIMIT)) == "killed"
    assert isinstance(receiving.exception(SOON), RuntimeError)
    sender.close()
    receiver.close()


@pytest.mark.linux
def test_a_reader_sees_the_pieces_of_the_expected_snapshot_but_no_snapshot_before_the_last():
    header = Header(Kind.SNAPSHOT, 5, NBYTES, layout=7)
    local_buffer = LocalBuffer(NBYTES, readers=2)
    remote_buffer = RemoteBuffer.open(local_buffer.address, 2)
    assert remote_buffer.preview(header) == (None, 0)
    for count in (1, 2):
        local_buffer.slots[1][: count * LEAST_BYTES] = 3
        local_buffer.announce_pieces(1, header, count)
        snapshot, written = remote_buffer.preview(header)
        assert written == count * LEAST_BYTES
        assert snapshot[:written].eq(3).all()
        assert remote_buffer.find(5) is None
    for other in (Header(Kind.SNAPSHOT, 6, NBYTES, layout=7), Header(Kind.SNAPSHOT, 5, NBYTES, layout=8)):
        assert remote_buffer.preview(other) == (None, 0)
    local_buffer.announce(1, header)
    assert remote_buffer.find(5)[0] == header
