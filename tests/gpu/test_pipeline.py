"""A payload is copied and used piece by piece, and counts only once it is complete and finite."""

import threading
from types import SimpleNamespace

import pytest
import torch
from helpers.on_device import busy, counts, device, needs_mock_gpu, on_device
from helpers.waiting import LIMIT

from lightning_gossip.replica.snapshots.chunks import HOST
from lightning_gossip.replica.snapshots.flat import FlatBuffer, FlatLayout
from lightning_gossip.replica.snapshots.pipeline import Download
from lightning_gossip.replica.snapshots.staging import Staging
from lightning_gossip.replica.tensors import are_finite
from lightning_gossip.transport.pairwise.link_transport import _announce_staged
from lightning_gossip.transport.pieces import pieces
from lightning_gossip.transport.pinned_memory import host_bytes

pytestmark = pytest.mark.device

NUMEL = 2**14  # eight pieces of float32, and three of int8


def packed(value, wire_dtype=None, where=HOST):
    weights = {"weight": torch.full((NUMEL,), value, device=where)}
    layout = FlatLayout(weights, wire_dtype)
    buffer = FlatBuffer(layout, host_bytes(layout.nbytes, device())) if where == HOST else None
    buffer = buffer or FlatBuffer.empty(layout, where)
    buffer.pack(weights)
    return buffer


def stage(partners, wire_dtype=None, home=HOST, value=1e8):
    staging, snapshot = Staging(), packed(value, wire_dtype, device())
    staging.keep_on(home)
    buffer = host_bytes(snapshot.layout.nbytes, device())
    return staging, staging.stage(snapshot, buffer, partners), snapshot, buffer


def in_a_thread(function, *arguments):
    """Call it as a link does, in a thread that has not selected the device."""
    results = []
    thread = threading.Thread(target=lambda: results.append(function(*arguments)))
    thread.start()
    thread.join(LIMIT)
    return results[0]


def test_a_download_follows_the_queued_work_and_arrives_in_pieces():
    def download():
        source = torch.zeros(4 * NUMEL, dtype=torch.uint8, device=device())
        target = host_bytes(len(source), device())
        busy(0.05)
        copying = Download(source.fill_(7), target)
        found = []
        for where in pieces(len(source)):
            in_a_thread(copying.wait, where.stop)
            found.append(bool(target[where].eq(7).all()))
        return found

    assert on_device(download) == [True] * 8


def test_a_piece_in_shared_memory_is_announced_once_it_is_there():
    def announce():
        busy(0.05)
        _, staged, snapshot, buffer = stage(1, value=7.0)
        found = []

        def read(slot, header, count=8):
            end = pieces(header.nbytes)[count - 1].stop
            found.append(bool(buffer[:end].view(torch.float32).eq(7).all()))

        partner = SimpleNamespace(announce_pieces=read, announce=read)
        in_a_thread(_announce_staged, staged, partner, 0, SimpleNamespace(nbytes=snapshot.layout.nbytes))
        return found

    assert on_device(announce) == [True] * 8


@pytest.mark.parametrize("last", [1e8 - 8, float("nan")])
def test_differences_replace_the_snapshot_in_the_order_of_the_partners(last):
    def receive():
        _, staged, _, buffer = stage(partners=3)
        for number, value in ((3, last), (1, -1e10), (2, 1e10 + 2e8)):
            assert staged.differences(number) is None
            payload = packed(value).storage
            for where in pieces(len(payload))[: 2 * number]:
                in_a_thread(staged.on_piece, number, payload, where)
            in_a_thread(staged.on_received, number, payload)
        staged.ready()
        assert buffer.view(torch.float32).eq(1e8).all()
        assert staged.differences(2) is None, "a partner was skipped after its payload had arrived"
        return staged.differences(3) and staged.differences(3).views["weight"].cpu()

    found = on_device(receive)
    own = torch.tensor(1e8)
    assert found.eq((own + 1e10) + (own - (1e10 + 2e8)) + 8).all() if last == last else found is None


@needs_mock_gpu
@pytest.mark.parametrize("wire_dtype", [None, torch.int8])
def test_each_piece_is_uploaded_when_it_arrives_and_once(wire_dtype):
    def receive():
        _, staged, _, _ = stage(1, wire_dtype, device())
        payload = packed(1.0, wire_dtype).storage
        uploaded = []
        for where in pieces(len(payload)):
            in_a_thread(staged.on_piece, 1, payload, where)
            uploaded.append(counts["other"]["page-locked bytes to the device"] - where.stop)
        in_a_thread(staged.on_received, 1, payload)
        return [*uploaded, counts["other"]["page-locked bytes to the device"] - len(payload)], staged.has_checked(1)

    surplus, has_checked = on_device(receive)
    assert len(surplus) > 2
    assert not any(surplus)
    assert has_checked


@pytest.mark.parametrize("wire_dtype", [None, torch.int8])
def test_a_partial_or_late_payload_counts_as_none_and_spares_the_next_snapshot(wire_dtype):
    def receive():
        staging, staged, snapshot, _ = stage(1, wire_dtype, device())
        payload = packed(1.0, wire_dtype).storage
        first, second, *_ = pieces(len(payload))
        in_a_thread(staged.on_piece, 1, payload, first)
        assert not staged.has_checked(1)
        staging.before_packing()
        snapshot.storage.fill_(3)
        in_a_thread(staged.on_piece, 1, payload, second)
        in_a_thread(staged.on_received, 1, payload)
        return staged.has_checked(1), bool(snapshot.storage.eq(3).all())

    assert on_device(receive) == (False, True)


def test_one_value_that_is_not_finite_is_found_in_either_snapshot():
    def check(wire_dtype, home, whose, value):
        weights = torch.ones(NUMEL)
        weights[-5] = value
        own, theirs = packed(1.0, wire_dtype, device()), packed(1.0, wire_dtype)
        (own if whose == "own" else theirs).pack({"weight": weights.to(device())})
        staging = Staging()
        staging.keep_on(home)
        staged = staging.stage(own, host_bytes(own.layout.nbytes, device()), partners=1)
        in_a_thread(staged.on_received, 1, theirs.storage)
        return staged.has_checked(1)

    def check_all():
        return {
            (str(wire_dtype), home.type, whose, value): check(wire_dtype, home, whose, float(value))
            for wire_dtype in (None, torch.bfloat16, torch.int8)
            for home in (HOST, device())
            for whose in ("own", "theirs")
            for value in ("2", "nan", "-inf")
        }

    found = on_device(check_all)
    assert found == {case: case[-1] == "2" for case in found}


def test_large_values_are_finite_and_one_nan_among_many_tensors_is_not():
    def check():
        found = []
        for dtype in (torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64):
            tensors = [torch.full((size,), 6e4, dtype=dtype, device=device()) for size in (0, 3, 70_000, 5)]
            found.append(are_finite(tensors))
            tensors[2][66_000] = torch.nan
            found.append(are_finite(tensors))
        return found

    assert on_device(check) == [True, False] * 5
