"""Tests on a device that is not the CPU; they need the mark `device`.

    ranks = on_device(lambda: fit(folder, module, strategy, accelerator=Accelerator()))

The device is the mock GPU (`benchmarks/shared/mock_gpu`), on which a race or a hang in NCCL fails the test. Under
`make test-gpu` it is the node's GPUs, which the ranks take in turn.
"""

import os

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.accelerators import CUDAAccelerator

from benchmarks.shared import mock_gpu
from benchmarks.shared.mock_gpu import streams
from helpers.waiting import LIMIT

REAL = os.environ.get("TEST_DEVICE") == "cuda"
GPUS = torch.cuda.device_count() if REAL else 0  # this does not initialize CUDA, so forks can use it
NCCL_RANKS = GPUS
# NCCL calls this experimental, and expects its default resources to suffice for two ranks on a GPU
if GPUS == 1 and torch.cuda.nccl.version() >= (2, 30):
    NCCL_RANKS = 1 if os.environ.setdefault("NCCL_MULTI_RANK_GPU_ENABLE", "1") == "0" else 2

LIKE_THE_CPU = {"rtol": 1e-5, "atol": 1e-6} if REAL else {"rtol": 0, "atol": 0}
"""For `assert_close`: a GPU rounds in other places than the CPU."""

counts = streams.counts
"""Kernels, waits and bytes of this process, for tests with `needs_mock_gpu`."""

needs_mock_gpu = pytest.mark.skipif(REAL, reason="only the mock GPU counts this")


def needs_nccl(ranks=2):
    """Return the mark of a test in which this many ranks use NCCL."""
    return pytest.mark.skipif(REAL and ranks > NCCL_RANKS, reason=f"NCCL needs {ranks} GPUs")


class _InTurn(CUDAAccelerator):
    @staticmethod
    def parse_devices(devices):
        return devices

    @staticmethod
    def get_parallel_devices(devices):
        return [torch.device("cuda", rank % GPUS) for rank in range(devices)]


Accelerator = _InTurn if REAL else mock_gpu.Accelerator


def device():
    """Return the device of this process, and select it: a thread that is a rank calls this first."""
    chosen = torch.device("cuda", torch.cuda.current_device()) if REAL else mock_gpu.device()
    torch.get_device_module(chosen).set_device(chosen)
    return chosen


def fill_the_device():
    """Let this process find no room on the device."""
    if REAL:
        torch.cuda.mem_get_info = lambda device=None: (0, 0)
    else:
        mock_gpu.set_memory(0)


def take_peak():
    """Return the most bytes that this process had on the device since the last call."""
    if not REAL:
        return mock_gpu.take_peak()
    most = torch.cuda.max_memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    return most


def busy(seconds, kernels=1):
    """Launch kernels that take about `seconds` together, without waiting for them."""
    if not REAL:
        streams.busy(seconds, kernels)
    for _ in range(kernels if REAL else 0):
        torch.cuda._sleep(int(seconds / kernels * 1.7e9))  # cycles


def on_device(function, piece=2**11, timeout=LIMIT, traced=True):
    """Return the result of `function`, called in a fork that has the device; its chunks suit small models."""
    if not REAL and mock_gpu.COMPILER is None:
        pytest.skip("the mock GPU needs a C++ compiler")

    def with_small_pieces():
        if piece is not None:
            mock_gpu.use_chunks_of(piece)
        if GPUS == 1:  # only tests with `needs_nccl` may depend on NCCL sharing a GPU
            dist.Backend.default_device_backend_map["cuda"] = "gloo"
        return function()

    return mock_gpu.in_fork(with_small_pieces, timeout) if REAL else mock_gpu.run(with_small_pieces, timeout, traced)
