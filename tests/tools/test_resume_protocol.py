"""The resumable stream, without sockets."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lightning_gossip.tools.run.resume_protocol import ACK, DATA, HEADER, RESUME, ProtocolError, StreamState

WINDOW, CHUNK = 100, 40


class End:
    def __init__(self, data):
        self.state, self.data = StreamState(WINDOW), data
        self.unsent, self.got, self.wire = self.data, b"", b""

    def act(self, rng, other):
        state, count = self.state, rng.randint(1, CHUNK)
        match rng.randrange(5):
            case 0 if state.room and not state.has_closed:
                count = min(count, state.room)
                state.send(self.unsent[:count])
                self.unsent = self.unsent[count:]
            case 1:
                state.acknowledge(rng.randint(state.acknowledged, state.received))
            case _:
                self.got += b"".join(state.receive(other.wire[:count]))
                other.wire = other.wire[count:]
        self.wire += state.take_outgoing()
        assert other.data.startswith(self.got)
        assert not state.peer_has_closed or self.got == other.data
        assert sum(len(data) for _, data in state._kept) < WINDOW + CHUNK
        assert state.received - state.acknowledged <= WINDOW


@pytest.mark.parametrize("cuts", [0.005, 0.05, 0.15])
# A delivery takes thousands of moves and needs a fair order, so hypothesis draws only their seed.
@given(sizes=st.tuples(*[st.integers(0, 7 * WINDOW)] * 2), rng=st.randoms(use_true_random=True))
def test_cuts_at_any_byte_deliver_each_byte_once_and_in_order(cuts, sizes, rng):
    ends = [End(rng.randbytes(size)) for size in sizes]
    for step in range(100_000):
        if not step or rng.random() < cuts:
            for end in ends:
                for _ in range(rng.choice([1, 1, 2])):  # the other end does not see every attempt
                    end.state.connect()
                end.wire = b""
        one, other = rng.sample(ends, 2)
        one.act(rng, other)
        if all(end.state.is_delivered for end in ends):
            break
    assert [(end.got, len(end.state._kept)) for end in ends] == [(end.data, 0) for end in ends[::-1]]


@pytest.mark.parametrize(
    "frame", [(RESUME, 11, 0), (RESUME, 3, 0), (ACK, 11, 0), (DATA, 1, 1), (DATA, 0, WINDOW + 1), (9, 0, 0)], ids=str
)
def test_an_impossible_frame_is_an_error(frame):
    (state := StreamState(WINDOW)).connect()
    state.send(bytes(10))
    state.receive(HEADER.pack(ACK, 4, 0))
    state.connect()
    with pytest.raises(ProtocolError):
        state.receive(HEADER.pack(*frame))
