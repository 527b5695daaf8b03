"""Which tests of NCCL `make test-gpu` runs."""

import os
import runpy

import pytest
import torch
from helpers import on_device


@pytest.mark.parametrize(
    ("gpus", "version", "given", "variable", "runs"),
    [
        (1, (2, 30, 7), {}, "1", [2]),
        (1, (2, 30, 7), {"NCCL_MULTI_RANK_GPU_ENABLE": "0"}, "0", []),
        (1, (2, 29, 3), {}, None, []),
        (2, (2, 30, 7), {}, None, [2]),
        (4, (2, 27, 5), {}, None, [2, 4]),
    ],
)
def test_two_ranks_share_the_only_gpu_if_nccl_allows_it(monkeypatch, gpus, version, given, variable, runs):
    monkeypatch.setattr(os, "environ", {"TEST_DEVICE": "cuda", **given})
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: version)
    needs_nccl = runpy.run_path(on_device.__file__)["needs_nccl"]
    assert [ranks for ranks in (2, 4) if not needs_nccl(ranks).args[0]] == runs
    assert os.environ.get("NCCL_MULTI_RANK_GPU_ENABLE") == variable
