"""`max_gpu_state_mb` leaves the GPU to a batch that comes after the first steps, and an error names that argument."""

import logging
import traceback
from contextlib import nullcontext

import pytest
import torch
from helpers.forked_fit import Linear, fit
from helpers.forked_ranks import run_processes
from helpers.on_device import Accelerator, device, needs_mock_gpu, on_device
from helpers.schemes import SCHEMES
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.shared import mock_gpu
from lightning_gossip import LocalSGD, LocalSGDStrategy
from lightning_gossip.replica.snapshots.chunks import stretch_size

WIDTH = 500
SIZE = 4 * WIDTH**2
"""Bytes of the model: 1 MB."""
SHARE = 12 * SIZE
"""Bytes for each of the two ranks on the device."""
CHUNK = 2**11


def long_batch(sizes):
    """Fail as CUDA's allocator does if the device lacks this many model sizes. The mock GPU has no end."""
    free = SHARE - torch.get_device_module(device()).memory_reserved()
    if free < sizes * SIZE:
        raise torch.OutOfMemoryError("CUDA out of memory.")


class LatePeak(Linear):
    """Weights and Adam's moments leave 9 model sizes, and the gradients 8."""

    def __init__(self, sizes):
        super().__init__()
        self.layer = nn.Linear(WIDTH, WIDTH, bias=False)
        self.sizes = sizes

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())

    def training_step(self, batch, batch_idx):
        if batch_idx == 6:
            long_batch(self.sizes)
        return self.layer(batch).square().mean()


def train(folder, strategy, sizes=7.5):
    """Return the lines on the decision, and the error with its notes; empty if there is none."""

    def run():
        mock_gpu.set_memory(2 * SHARE)
        logger = logging.getLogger("lightning.pytorch")
        logger.addHandler(logging.FileHandler(folder / "log"))
        logger.setLevel(logging.INFO)
        loader = DataLoader(torch.ones(16, WIDTH))
        try:
            fit(folder, LatePeak(sizes), strategy, train=loader, accelerator=Accelerator(), max_epochs=1)
        except Exception:  # noqa: BLE001 - what a user would read
            return traceback.format_exc()
        return ""

    error = on_device(run, traced=False)
    return [line for line in (folder / "log").read_text().splitlines() if "The exchange keeps" in line], error


def local_sgd(**options):
    return LocalSGDStrategy(period=2, start_method="fork", **options)


@pytest.mark.device
@needs_mock_gpu
def test_running_out_of_memory_names_the_state_and_the_argument(tmp_path):
    _, error = train(tmp_path, local_sgd())
    assert "OutOfMemoryError: CUDA out of memory." in error
    assert "this rank's exchange takes 2.0 MB for its state" in error
    assert "Pass `max_gpu_state_mb=0`" in error


@pytest.mark.device
@needs_mock_gpu
@pytest.mark.cases("local sgd")
@pytest.mark.parametrize("scheme", ["local sgd", "diloco", "downpour"])
def test_with_a_limit_of_0_the_long_batch_fits(tmp_path, scheme):
    assert train(tmp_path, SCHEMES[scheme].strategy(max_gpu_state_mb=0)) == ([], "")


@pytest.mark.long
@pytest.mark.device
@needs_mock_gpu
@pytest.mark.parametrize(("limit", "where", "fits"), [(1.9, "in host memory", True), (2, "of state on", False)])
def test_the_state_moves_only_if_it_is_within_the_limit(tmp_path, limit, where, fits):
    [line], error = train(tmp_path, local_sgd(max_gpu_state_mb=limit))
    assert where in line
    assert line.endswith(f"`max_gpu_state_mb` is {limit}.")
    assert (error == "") == fits
    assert "larger chunks" not in error


@pytest.mark.long
@pytest.mark.device
@needs_mock_gpu
def test_an_exchange_that_has_taken_nothing_is_not_blamed(tmp_path):
    _, error = train(tmp_path, local_sgd(max_gpu_state_mb=0), sizes=10)
    assert "OutOfMemoryError" in error
    assert "this rank's exchange takes" not in error


def run_loop(rank, limit, where):
    """Return the size of chunks in a custom loop and after it, and the notes of an error in or between its steps."""
    layer = nn.Linear(WIDTH, WIDTH, bias=False).to(device())
    optimizer = torch.optim.Adam(layer.parameters())
    replicas = LocalSGD(layer, period=2, max_gpu_state_mb=limit)
    for _ in range(4):
        with replicas.step():
            layer(torch.ones(WIDTH, device=device())).sum().backward()
            optimizer.step()
    size = stretch_size(device())
    replicas.wait_for_all()
    with pytest.raises(torch.OutOfMemoryError) as caught, replicas:
        with replicas.step() if where == "in a step" and rank == 0 else nullcontext():
            raise torch.OutOfMemoryError
    return size, stretch_size(device()), getattr(caught.value, "__notes__", [])


@pytest.mark.device
@needs_mock_gpu
@pytest.mark.cases("2.6-4-in a step")
@pytest.mark.parametrize(("limit", "growth", "where"), [(2.6, 4, "in a step"), (None, 16, "between steps")])
def test_the_limit_of_a_custom_loop_includes_its_chunks(tmp_path, limit, growth, where):
    def run():
        mock_gpu.set_memory(100 * SIZE)
        return run_processes(tmp_path, 2, lambda rank: run_loop(rank, limit, where))

    size, afterwards, [note] = on_device(run, piece=CHUNK, traced=False)[0]
    assert (size, afterwards) == (growth * CHUNK, CHUNK)
    assert f"2.0 MB for its state and up to {64 * growth * CHUNK / 1e6:.1f} MB for larger chunks" in note


@pytest.mark.parametrize("value", [-1, "1GB", True, float("nan")])
def test_an_invalid_limit_is_an_error(value):
    with pytest.raises(ValueError, match="`max_gpu_state_mb` must be a number in"):
        LocalSGDStrategy(max_gpu_state_mb=value)
    with pytest.raises(ValueError, match="`max_gpu_state_mb` must be a number in"):
        LocalSGD(nn.Linear(1, 1), max_gpu_state_mb=value)
