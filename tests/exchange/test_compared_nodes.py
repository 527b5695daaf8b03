"""Nodes that differ in their script, optimizer or data get one warning that names the difference, and train."""

import sys

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import Linear, regression
from helpers.own_nodes import logs_of, run_nodes
from torch.utils.data import DataLoader, Dataset, SubsetRandomSampler, random_split

from lightning_gossip import LocalSGD, LocalSGDStrategy

pytestmark = pytest.mark.forks

WARNING = "The ranks are set up differently"


class Transformed(Dataset):
    def __init__(self, subset):
        self.subset = subset

    def __len__(self):
        return len(self.subset)

    def __getitem__(self, index):
        return self.subset[index]


def split(seed):
    return random_split(regression(), [37, 11], torch.Generator().manual_seed(seed))[0]


def pretend_script(source):
    with open("train.py", "wb") as file:
        file.write(source)
    sys.modules["__main__"].__file__ = "train.py"


def fit(script=b"fit()\n", seed=0, data=None, sampler=None, batch_size=4, period=2, shards=True, **group):
    class WarmsUp(Linear):
        def configure_optimizers(self):
            optimizer = torch.optim.AdamW([{"params": self.parameters(), "lr": 0.01} | group])
            return [optimizer], [torch.optim.lr_scheduler.LambdaLR(optimizer, float)]

    pretend_script(script)
    pl.seed_everything(seed, verbose=False)
    trainer = pl.Trainer(
        accelerator="cpu",
        num_nodes=2,
        strategy=LocalSGDStrategy(period=period),
        max_epochs=2,
        reload_dataloaders_every_n_epochs=1,
        use_distributed_sampler=shards,
        enable_checkpointing=False,
        logger=False,
    )
    trainer.fit(WarmsUp(), DataLoader(data or split(0), batch_size, shuffle=sampler is None, sampler=sampler))
    return trainer.current_epoch


DIFFERENCES = {
    "lr": (lambda rank: fit(lr=0.01 * (1 + rank)), "`lr` of the optimizer is 0.01 on rank 0 but 0.02 on rank 1"),
    "script": (lambda rank: fit(script=b"token = 'secret %d'" % rank), "hash of the training script"),
    "split": (lambda rank: fit(data=split(rank), period="auto"), "split indices of the training dataset"),
    "wrapped split": (lambda rank: fit(data=Transformed(split(rank))), "split indices of the training dataset"),
    "sampler": (lambda rank: fit(sampler=SubsetRandomSampler(range(rank, 20 + rank))), "sampler's indices"),
    "length": (lambda rank: fit(data=regression(40 + rank)), "length of the training dataset is 40 on rank 0 but 41"),
    "order": (lambda rank: fit(seed=rank), "shuffle seed of the training dataset is 0 on rank 0 but 1"),
    "text": (lambda rank: fit(name=f"secret {rank}"), "`name` of the optimizer"),
}


@pytest.mark.cases("lr", "script", "split")
@pytest.mark.parametrize("difference", DIFFERENCES)
def test_each_node_warns_once_and_trains(tmp_path, difference):
    body, expected = DIFFERENCES[difference]
    assert run_nodes(tmp_path, "ab", body) == [2, 2]
    for logged in (logs_of(tmp_path, 0), logs_of(tmp_path, 1)):
        assert (logged.count(WARNING), logged.count(expected)) == (1, 1), logged
        assert "secret" not in logged


@pytest.mark.cases("hardware")
@pytest.mark.parametrize(
    "body",
    [
        lambda rank: fit([b"fit()\n", b"fit()\r\n"][rank], batch_size=4 + rank, period="auto", foreach=bool(rank)),
        lambda rank: fit(data=split(rank), shards=False),
    ],
    ids=["hardware", "own shards"],
)
def test_what_nodes_are_meant_to_choose_gets_no_warning(tmp_path, body):
    assert run_nodes(tmp_path, "ab", body) == [2, 2]
    assert WARNING not in logs_of(tmp_path, 0) + logs_of(tmp_path, 1)


@pytest.mark.long
def test_custom_loops_compare_their_scripts_and_datasets(tmp_path):
    def body(rank):
        pretend_script(b"%d" % rank)
        dist.init_process_group("gloo")
        with LocalSGD(torch.nn.Linear(3, 1), period=100) as replicas:
            return len(list(replicas.batches(DataLoader(split(rank), 4), 0)))

    assert None not in run_nodes(tmp_path, "ab", body)
    assert "hash of the training script" in logs_of(tmp_path, 0)
    assert "split indices of the training dataset" in logs_of(tmp_path, 0)
