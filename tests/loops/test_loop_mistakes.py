"""What a custom training loop is told about common mistakes."""

from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch
from helpers.forked_ranks import run_processes
from torch import nn
from torch.distributed import HashStore
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCo, Gossip, LocalSGD
from lightning_gossip.membership.start import find_place

pytestmark = pytest.mark.forks


def test_a_single_rank_gets_a_warning(tmp_path):
    def body(rank):
        for kind in (Gossip, LocalSGD, DiLoCo):
            with pytest.warns(UserWarning, match=f"`{kind.__name__}` trains a single rank.*torchrun") as caught:
                kind(nn.Linear(1, 1)).close()
            assert [each.filename for each in caught] == [__file__]

    run_processes(tmp_path, 1, body)


@pytest.mark.parametrize(("first", "second"), [(2, 3), (3, 2)])
def test_ranks_that_give_a_store_different_world_sizes_are_told(first, second):
    store = HashStore()
    find_place(None, store, 0, first, elastic=True)
    with pytest.raises(ValueError, match=f"`world_size` must be {first}, .* got {second}"):
        Gossip(nn.Linear(1, 1), store=store, rank=1, world_size=second, min_replicas=1, timeout=timedelta(seconds=2))
    assert find_place(None, store, 1, first, elastic=True).world_size == first


@pytest.mark.parametrize("on_demand", [False, True])
def test_save_on_rank_0_alone_is_told_that(tmp_path, on_demand):
    def body(rank):
        loader = DataLoader(torch.zeros(6))
        with LocalSGD(nn.Linear(1, 1), period="auto" if on_demand else 2) as replicas:
            for epoch in range(2):
                for _ in replicas.batches(loader, epoch) if on_demand else loader:
                    with replicas.step():
                        pass
                if rank == 0:
                    replicas.save(tmp_path / "saved")

    for error in run_processes(tmp_path, 2, body, expect_errors=True):
        assert "`save`, which every rank must call" in error.splitlines()[-1]
        assert "save after the loop" not in error.splitlines()[-1]


@pytest.mark.parametrize("kind", [Gossip, LocalSGD, DiLoCo])
def test_a_module_on_mps_is_refused_at_the_start(kind):
    class OnMps(nn.Linear):
        def parameters(self, recurse=True):
            return iter([SimpleNamespace(device=torch.device("mps", 0))])

    with pytest.raises(ValueError, match=r"`module` is on mps:0, .*`use_cpu=True`"):
        kind(OnMps(1, 1))
