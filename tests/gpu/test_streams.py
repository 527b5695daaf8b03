"""Trainings whose copies run beside the steps have no race, and the results of the CPU."""

import pytest
import torch
from gpu_fits import states, train
from helpers.on_device import LIKE_THE_CPU, device, needs_mock_gpu, needs_nccl, on_device
from helpers.schemes import strategy_of

from benchmarks.shared.mock_gpu import Findings

pytestmark = pytest.mark.device

NCCL = {"process_group_backend": "nccl"}
OVERLAP = {"overlap": True}
CASES = {
    "shared memory": ("elastic", OVERLAP),
    "links": ("elastic", {"shared_memory": False} | OVERLAP),
    "nccl": ("elastic", NCCL | OVERLAP),
    "shared memory, step first": ("elastic", {}),
    "links, step first": ("elastic", {"shared_memory": False}),
    "nccl, step first": ("elastic", NCCL),
    "nccl, 4 bits": ("elastic, 4 bits", NCCL),
    "4 bits": ("elastic, 4 bits", {}),
    "outer step": ("outer step", {"probability": 0.5} | OVERLAP),
    "push": ("push", {"probability": 0.5}),
    "local sgd": ("local sgd", {"period": 4}),
    "local sgd, overlap": ("local sgd", {"period": 4} | OVERLAP),
    "local sgd, nccl": ("local sgd", {"period": 4} | NCCL),
    "diloco, 4 bits": ("diloco", {"period": 4, "wire_dtype": "int4"}),
    "diloco, 4 bits, nccl": ("diloco", {"period": 4, "wire_dtype": "int4"} | NCCL),
    "diloco": ("diloco, fragments", {"outer_warmup": 0}),
}


@pytest.mark.cases("nccl, step first")
@pytest.mark.parametrize("case", [pytest.param(name, marks=[needs_nccl()] * ("nccl" in name)) for name in CASES])
def test_a_training_has_no_race_and_equals_that_on_the_cpu(tmp_path, case):
    name, options = CASES[case]
    found = on_device(lambda: train(tmp_path, strategy_of(name, **options)))
    on_cpu = strategy_of(name, **options | {"process_group_backend": "gloo"})
    torch.testing.assert_close(states(found), states(train(tmp_path, on_cpu, accelerator="cpu")), **LIKE_THE_CPU)
    assert "nccl" in case or not any(rank["nccl"] for rank in found), "the package has used NCCL unasked"


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "options"), [("local sgd, auto", {"wire_dtype": "int4"}), ("downpour", {"n_push": 5, "n_pull": 1})]
)
def test_a_training_at_each_ranks_pace_has_no_race(tmp_path, name, options):
    first, second = states(on_device(lambda: train(tmp_path, strategy_of(name, **options), rows=200)))
    assert all(value.isfinite().all() and torch.equal(value, second[key]) for key, value in first.items())


@needs_mock_gpu
def test_the_mock_gpu_reports_a_read_before_the_copy_is_complete():
    def read_early():
        target = torch.zeros(4, pin_memory=True)
        return target.copy_(torch.ones(4, device=device()), non_blocking=True).sum()

    with pytest.raises(Findings, match="race: the host reads"):
        on_device(read_early)
