"""Lightning's progress bars, which most programs have and other tests turn off. Only the first rank starts its bar."""

import re

import pytest
import torch.distributed as dist
from helpers.faulty_fits import Fault, run
from helpers.forked_fit import Linear, fit, regression
from helpers.schemes import SCHEMES
from lightning.pytorch.callbacks import ProgressBar, RichProgressBar, TQDMProgressBar
from torch.utils.data import DataLoader, DistributedSampler

pytestmark = pytest.mark.forks


class StartsOnce(RichProgressBar):
    def on_train_start(self, trainer, pl_module):
        assert not hasattr(self, "has_started"), "a program's hook may have a collective"
        self.has_started = True
        super().on_train_start(trainer, pl_module)


class OwnBar(ProgressBar):
    """Prepares at the start what it needs later, as Lightning's bars do."""

    is_enabled = True

    def disable(self):
        self.is_enabled = False

    def enable(self):
        self.is_enabled = True

    def on_train_start(self, trainer, pl_module):
        if self.is_enabled:
            self.shown = []

    def on_train_epoch_start(self, trainer, pl_module):
        if self.is_enabled:
            self.shown.append(trainer.current_epoch)


class FewerOnRankZero(DistributedSampler):
    def __init__(self):
        super().__init__(range(96), num_replicas=1, rank=0)

    def __len__(self):
        return 64 if dist.get_rank() else 32

    def __iter__(self):
        return iter(range(len(self)))


BARS = {"rich": RichProgressBar, "tqdm": TQDMProgressBar, "subclass": StartsOnce, "own": OwnBar}
LOSSES = {
    "no validation": ({"hook": "on_train_batch_end", "batch": 2}, {"val": None}),
    "in a step": ({"hook": "on_train_batch_end", "batch": 2}, {}),
    "in a validation": ({"hook": "on_validation_batch_start"}, {}),
    "at the start": ({"hook": "on_train_start", "epoch": 0}, {}),
}


@pytest.mark.faults
@pytest.mark.cases("tqdm-in a step")
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("bar", BARS)
def test_the_rank_that_takes_over_shows_its_bar(tmp_path, capfd, bar, loss):
    fault, options = LOSSES[loss]
    survivors = run(tmp_path, Fault(0, **fault), BARS[bar](), lost=(0,), enable_progress_bar=True, **options)
    assert [seen["members"][-1] for seen in survivors] == [(1, 2, 3)] * 3
    assert bar == "own" or re.search(r"Epoch 3.* 8/8", capfd.readouterr().out)


@pytest.mark.long
@pytest.mark.parametrize("load_balancing", [True, False], ids=["on demand", "unequal shards"])
@pytest.mark.parametrize("scheme", ["asynchronous", "local sgd, auto", "downpour"])
@pytest.mark.parametrize("bar", ["rich", "tqdm"])
def test_a_bar_follows_ranks_with_their_own_pace(tmp_path, capfd, bar, scheme, load_balancing):
    options = {"enable_progress_bar": True, "max_epochs": 3, "val_check_interval": 0.5}
    train = DataLoader(regression(96), 4, sampler=None if load_balancing else FewerOnRankZero())
    strategy, val = SCHEMES[scheme].strategy(load_balancing=load_balancing), DataLoader(regression(), 4)
    fit(tmp_path, Linear(), strategy, train=train, val=val, callbacks=[BARS[bar]()], **options)
    assert "Epoch 2" in capfd.readouterr().out
