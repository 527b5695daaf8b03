"""A parser returns what was sent, and raises only a link's own errors for anything else."""

import json
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch
from helpers.json_values import JSON
from hypothesis import example, given
from hypothesis import strategies as st

from lightning_gossip.compression.select import CODECS
from lightning_gossip.parameter_server.messages import receive_json
from lightning_gossip.parameter_server.optimizers import ServerOptimizer
from lightning_gossip.parameter_server.protocol import DTYPES, REDUCTIONS, Message, ProtocolError, Setup
from lightning_gossip.transport.header import Header, LinkError

HEADERS = st.builds(Header, *[st.integers(-(2**63), 2**63 - 1)] * 6)


@st.composite
def setups(draw):
    sizes = draw(st.dictionaries(st.sampled_from(list(DTYPES)), st.integers(0, 2**40), max_size=3))
    return Setup(
        workers=draw(st.integers(1, 2**20)),
        shards=(shards := draw(st.integers(1, 2**16))),
        shard=draw(st.integers(0, shards - 1)),
        dtypes=tuple(sizes),
        numels=tuple(sizes.values()),
        layout=draw(st.integers(0, 2**63 - 1)),
        optimizer=draw(st.sampled_from([None, ServerOptimizer("torch.optim.Adagrad", {"lr": 0.1})])),
        survives=draw(st.booleans()),
        averaged=draw(st.just(()) | st.tuples(*(st.integers(0, size) for size in sizes.values()))),
        reduction=draw(st.sampled_from(REDUCTIONS)),
        wire_dtype=draw(st.sampled_from([None, *CODECS])),
    )


def received(data):
    link = SimpleNamespace(receive=lambda payload: payload.copy_(torch.tensor(list(data))))
    return receive_json(link, Header(Message.HELLO, 0, len(data)))


@given(HEADERS)
def test_a_header_arrives_unchanged(header):
    assert Header.from_tensor(header.to_tensor()) == header


@given(HEADERS, st.integers(0, 56))
def test_a_header_without_its_end_is_rejected(header, length):
    (words := header.to_tensor()).view(torch.uint8)[length:] = 0
    with pytest.raises(LinkError):
        Header.from_tensor(words)


@given(setups())
def test_a_setup_arrives_unchanged(setup):
    assert Setup.from_json(received(json.dumps(setup.to_json()).encode())) == setup


@given(setups(), JSON)
def test_any_value_of_a_field_is_kept_or_rejected(setup, value):
    for field in (valid := setup.to_json()):
        with suppress(ProtocolError):
            assert Setup.from_json(changed := valid | {field: value}).to_json() == changed


@given(st.binary(max_size=40) | JSON.map(json.dumps).map(str.encode))
@example(b"[" * 60_000)
@example(b"9" * 60_000)
@example(b"NaN")
def test_other_bytes_are_rejected(data):
    with pytest.raises(ProtocolError):
        Setup.from_json(received(data))
