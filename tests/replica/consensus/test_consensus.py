"""Compare the squared distances that make up the consensus distance with numpy."""

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from helpers.waiting import TIMEOUT

from lightning_gossip.coordination.collectives import over
from lightning_gossip.replica.consensus import mean
from lightning_gossip.replica.consensus.mean import squares_to
from lightning_gossip.replica.snapshots import chunks


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64])
def test_squares_count_imaginary_parts_and_are_taken_in_float32_at_least(dtype: torch.dtype) -> None:
    generator = torch.Generator().manual_seed(1)
    drawn = torch.complex128 if dtype.is_complex else torch.float64
    ours, theirs = (torch.randn(1000, dtype=drawn, generator=generator).to(dtype) for _ in range(2))
    wide = np.complex128 if dtype.is_complex else np.float64
    x, y = (np.array(tensor.tolist(), dtype=wide) for tensor in (ours, theirs))
    expected = [np.sum(np.abs(x - y) ** 2), np.sum(np.abs(y) ** 2)]
    np.testing.assert_allclose(squares_to(ours, theirs), expected, rtol=1e-7)


def test_infinite_elements_on_which_all_agree_are_no_distance() -> None:
    ours, theirs = torch.tensor([np.inf, 1.0]), torch.tensor([np.inf, 3.0])
    assert squares_to(ours, theirs).tolist() == [4.0, np.inf]


@pytest.mark.parametrize(("ranks", "dtype"), [(2, torch.float32), (2, torch.bfloat16), (3, torch.float32)])
def test_the_mean_equals_its_formula_bit_for_bit(
    ranks: int, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mean, "MESSAGE", 400)
    monkeypatch.setattr(chunks, "CPU_CHUNK", 128)
    values = torch.randn(ranks, 1000, generator=torch.Generator().manual_seed(0)).to(dtype)
    expected = (values[0] + (values.float() - values[0]).sum(dim=0) / ranks).to(dtype)
    values[:, :3] = expected[:3] = torch.tensor([-np.inf, -0.0, 0.1])
    store = torch.distributed.HashStore()

    def rank(number: int) -> None:
        group = torch.distributed.ProcessGroup(store, number, ranks)
        options = torch.distributed.ProcessGroupGloo._Options()
        options._devices = [torch.distributed.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout = TIMEOUT
        backend = torch.distributed.ProcessGroupGloo(store, number, ranks, options)
        group._register_backend(torch.device("cpu"), group.BackendType.GLOO, backend)
        with over(group):
            mean.average({"x": values[number]}, None, {"x": values[number]})

    with ThreadPoolExecutor(ranks) as pool:
        list(pool.map(rank, range(ranks)))
    assert all(torch.equal(own.view(torch.uint8), expected.view(torch.uint8)) for own in values)
