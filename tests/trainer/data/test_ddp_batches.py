"""Load balancing changes which rank trains a batch, and not which batches exist."""

import pytest
import torch
from helpers.awkward_sizes import Script, auto, batches_of, samples_in, train
from helpers.forked_ranks import run_processes
from torch.utils.data import DataLoader, DistributedSampler

from lightning_gossip import LocalSGD

pytestmark = pytest.mark.forks

SCRIPTS = {
    "drop_last": lambda: Script(342, (16, 16), steps=2 * (342 // 32), drop_last=True, pause=0.01),
    "one sample left": lambda: Script(337, (16, 16), pause=0.01),
    "padding completes a step": lambda: Script(142, (16, 16, 16), drop_last=True, num_workers=1),
}


@pytest.mark.cases("drop_last")
@pytest.mark.parametrize("name", SCRIPTS)
def test_an_epoch_has_the_batches_and_steps_of_ddp(tmp_path, name):
    own = train(tmp_path / "own", SCRIPTS[name](), auto(load_balancing=True))
    ddp = train(tmp_path / "ddp", SCRIPTS[name](), "ddp_fork")
    for rank in own:
        assert (rank["balanced"], rank["steps"], rank["scheduled"]) == (True, ddp[0]["steps"], ddp[0]["scheduled"])
    for epoch in range(2):
        assert batches_of(own, epoch) == batches_of(ddp, epoch)


@pytest.mark.long
@pytest.mark.parametrize(("samples", "drop_last"), [(324, False), (323, False), (351, True)])
def test_unequal_batch_sizes_have_the_steps_of_ddp_and_no_single_sample(tmp_path, samples, drop_last):
    own = train(tmp_path / "own", Script(samples, (24, 8), drop_last=drop_last), max_epochs=1)
    ddp = train(tmp_path / "ddp", Script(samples, (16, 16), drop_last=drop_last), "ddp_fork", max_epochs=1)
    assert [rank["steps"] for rank in own] == [rank["steps"] for rank in ddp]
    trained, expected = samples_in(batches_of(own, 0)), samples_in(batches_of(ddp, 0))
    assert (set(trained), len(trained)) == (set(expected), len(expected))


@pytest.mark.long
def test_a_resume_on_fewer_ranks_keeps_the_batches_and_the_schedule(tmp_path):
    whole = train(tmp_path, Script(245, (8, 8, 8), steps=22), auto(load_balancing=True), save_every=4)
    rest = train(tmp_path / "rest", Script(245, (8, 8), steps=22), auto(load_balancing=True), tmp_path / "step=4.ckpt")
    assert sorted(batches_of(whole, 0, until=4) + batches_of(rest, 0)) == batches_of(whole, 0)
    assert batches_of(rest, 1) == batches_of(whole, 1)
    assert [rank["scheduled"] for rank in rest] == [[22]] * 2


@pytest.mark.parametrize("sizes", [(16, 16), (24, 8)], ids=["equal", "unequal"])
def test_a_plain_loop_has_the_batches_of_ddp(tmp_path, sizes):
    epochs = [(342, True), (351, True), (337, False), (324, False), (3, False)]

    def body(rank):
        loaders = [DataLoader(range(samples), sizes[rank], drop_last=drop_last) for samples, drop_last in epochs]
        with LocalSGD(torch.nn.Linear(1, 1), "auto") as replicas:
            return [[batch.tolist() for batch in replicas.batches(each, epoch)] for epoch, each in enumerate(loaders)]

    for (samples, drop_last), first, second in zip(epochs, *run_processes(tmp_path, 2, body), strict=True):
        shards = [list(DistributedSampler(range(samples), 2, rank, shuffle=False)) for rank in range(2)]
        ddp = [batch.tolist() for shard in shards for batch in DataLoader(shard, 16, drop_last=drop_last)]
        if sizes == (16, 16):
            assert sorted(first + second) == sorted(ddp)
        else:
            assert len(first) == len(second) == len(ddp) / 2
            assert min(map(len, first + second)) > 1
            assert set(samples_in(first + second)) == set(samples_in(ddp))
