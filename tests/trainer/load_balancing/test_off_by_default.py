"""Without `load_balancing=True`, every rank takes every step, whatever the script and the ranks' speeds."""

import time

import lightning.pytorch as pl
import pytest
import torch
from helpers import awkward_sizes
from helpers.awkward_sizes import Script, auto, batches_of, samples_in
from helpers.forked_fit import recorded
from helpers.load_balancing import train
from helpers.schemes import strategy_of
from helpers.slow_ranks import steps_lasting
from torch.utils.data import DataLoader

pytestmark = [
    pytest.mark.forks,
    pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint", "ignore:Resuming all ranks from the"),
]


class OwnFile(pl.LightningModule):
    """Learns the mean of its data. Each rank loads other data of the same length: zeros or ones."""

    def __init__(self):
        super().__init__()
        self.mean, self.targets = torch.nn.Parameter(torch.tensor(0.5)), []

    def train_dataloader(self):
        return DataLoader(torch.full((120,), float(self.global_rank)), 1)

    def training_step(self, batch, batch_idx):
        time.sleep(0.02 if self.global_rank == 0 else 0)
        self.targets.append(batch.item())
        return (self.mean - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.003)

    def on_train_end(self):
        recorded(self).update(targets=self.targets, mean=self.mean.item())


@pytest.mark.cases("downpour-default")
@pytest.mark.parametrize("options", [{}, {"load_balancing": None}], ids=["default", "None"])
@pytest.mark.parametrize("scheme", ["downpour", "asynchronous", "local sgd, auto"])
def test_the_data_of_a_slow_rank_counts_as_much_as_the_others(tmp_path, scheme, options):
    slow, fast = train(tmp_path, OwnFile(), strategy_of(scheme, **options), devices=2, max_epochs=1)
    assert slow["mean"] == pytest.approx(0.5, abs=0.04)
    assert (slow["targets"], fast["targets"]) == ([0] * 60, [1] * 60)


@pytest.mark.cases("False")
@pytest.mark.parametrize("load_balancing", [False, None])
def test_a_resumed_epoch_continues_with_another_batch_size(tmp_path, load_balancing):
    options = {"max_epochs": 1, "save_every": 5}
    first = awkward_sizes.train(tmp_path, Script(96, (4, 4)), auto(load_balancing=load_balancing), **options)
    rest = awkward_sizes.train(
        tmp_path / "rest", Script(96, (7, 7)), auto(load_balancing=load_balancing), tmp_path / "step=5.ckpt", **options
    )
    assert samples_in(batches_of(first, 0, until=5) + batches_of(rest, 0)) == list(range(96))


@pytest.mark.long
def test_an_epoch_that_was_saved_with_load_balancing_ends_from_its_queue(tmp_path):
    with steps_lasting(3, 1):
        first = awkward_sizes.train(tmp_path, Script(96, (4, 4)), auto(load_balancing=True), save_every=5, max_epochs=1)
    rest = awkward_sizes.train(tmp_path / "rest", Script(96, (4, 4)), auto(), tmp_path / "step=5.ckpt")
    assert samples_in(batches_of(first, 0, until=5) + batches_of(rest, 0)) == list(range(96))
    assert [len(batches_of([rank], 1)) for rank in rest] == [12, 12]
    assert not any(rank["balanced"] for rank in rest)
