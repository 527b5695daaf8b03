"""Rounds in two levels give the same bits on a GPU with room, on a full one, and over NCCL."""

import pytest
import torch
from gpu_fits import states, train
from helpers.named_nodes import on_nodes
from helpers.on_device import fill_the_device, needs_nccl, on_device
from helpers.schemes import Scheme

from lightning_gossip.compression.sparse_sign import SparseSign

pytestmark = [pytest.mark.device, pytest.mark.long]

BLOCKING = {
    "local sgd": Scheme("LocalSGD", {"period": 2}),
    "diloco": Scheme("DiLoCo", {"period": 2, "outer_warmup": 0}),
}
CASES = BLOCKING | {
    "in flight": Scheme("DiLoCo", {"period": 2, "delay": 1, "fragments": 2}),
    "signs": Scheme("LocalSGD", {"period": 2, "wire_dtype": SparseSign(3)}),
}


def trained(folder, scheme, layout, is_full=False, **options):
    def there():
        if is_full:
            fill_the_device()
        with on_nodes(layout):
            return train(folder, scheme.strategy(**options), rows=96, devices=len(layout))

    return states(on_device(there))


@pytest.mark.parametrize("layout", ["aabb", "aab"])
@pytest.mark.parametrize("case", CASES)
def test_nodes_of_gpus_with_room_train_as_those_of_full_ones(tmp_path, case, layout):
    expected = trained(tmp_path, CASES[case], layout, is_full=True)
    torch.testing.assert_close(trained(tmp_path, CASES[case], layout), expected, rtol=0, atol=0)


@needs_nccl(4)
@pytest.mark.parametrize("case", BLOCKING)
def test_nodes_average_over_nccl_as_over_links(tmp_path, case):
    found = trained(tmp_path, BLOCKING[case], "aabb", process_group_backend="nccl")
    torch.testing.assert_close(found, trained(tmp_path, BLOCKING[case], "aabb"), rtol=0, atol=1e-12)
