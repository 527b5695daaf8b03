"""Origins follow the moves of an exchange, so that θ − origin stays the replica's own update."""

import pytest
import torch

from lightning_gossip.exchange.outer_state import Cut
from lightning_gossip.replica.origins import MoveWithOrigins, Origins
from lightning_gossip.replica.snapshots import chunks
from lightning_gossip.replica.snapshots.chunks import HOST


def origins_of(weights):
    origins = Origins(HOST)
    origins.arrange(weights)
    origins.set_to(weights)
    return origins


@pytest.mark.parametrize("rows", [(0, 9), (2, 7)])
@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_origins_that_equal_their_weights_stay_exactly_equal(dtype, layout, rows, monkeypatch):
    monkeypatch.setattr(chunks, "CPU_CHUNK", 25)
    weights = {name: torch.randn(9, 5, 3, 3).to(dtype, memory_format=layout) for name in "ab"}
    origins, moved = (
        origins_of(weights),
        Cut(weights | {"bias": torch.ones(9)}, dict.fromkeys(["a", "bias", "b"], rows)),
    )
    moves = [torch.randn_like(tensor) for tensor in moved.values()]
    expected = [tensor.add(move, alpha=0.3) for tensor, move in zip(moved.values(), moves, strict=True)]
    batch = [(name, slice(0, tensor.numel())) for name, tensor in moved.items()]
    MoveWithOrigins(origins, weights, moved).add(batch, list(moved.values()), moves, 0.3)
    torch.testing.assert_close(list(moved.values()), expected, atol=0.04 if dtype.itemsize == 2 else 1e-6, rtol=0)
    assert all(torch.equal(origins.by_name()[name], weight.float()) for name, weight in weights.items())


def test_the_move_of_another_replica_with_the_same_names_is_ignored():
    own, other = ({"weight": weight} for weight in torch.ones(2, 3, 3))
    assert not MoveWithOrigins(origins_of(own), own, other).has_origins
    assert not MoveWithOrigins(origins_of(other), other, own).has_origins


def test_origins_keep_their_values_when_others_come_and_go():
    origins = origins_of({"old": torch.zeros(2, 2), "kept": torch.eye(3)})
    origins.arrange({"kept": torch.ones(3, 3), "new": torch.ones(4, 2).double()})
    assert origins.by_name().keys() == {"kept", "new"}
    assert torch.equal(origins.by_name()["kept"], torch.eye(3))
