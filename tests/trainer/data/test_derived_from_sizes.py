"""What scripts derive from unequal batch sizes: schedules, intervals, shards and evaluation batches."""

import logging
import re
import warnings

import pytest
import torch
from helpers.awkward_sizes import Script, auto, batches_of, samples_in, train, trainer_for
from helpers.forked_ranks import run_processes
from torch.utils.data import DataLoader, DistributedSampler

from lightning_gossip import LocalSGD

pytestmark = pytest.mark.forks

OTHER_RATES = r"different learning rates: in steps (\d+) to .* `len\(loader\)`\. "


@pytest.fixture
def logged(tmp_path):
    """Return a function for the text that forked ranks have logged."""
    logger, handler = logging.getLogger("lightning_gossip"), logging.FileHandler(tmp_path / "log")
    logger.addHandler(handler)
    yield (tmp_path / "log").read_text
    logger.removeHandler(handler)
    handler.close()


class Decays(Script):
    def length(self):
        return self.trainer.estimated_stepping_batches

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0, self.length())
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


class DecaysByItsLoader(Decays):
    def length(self):
        return self.trainer.max_epochs * len(self.train_dataloader()) // self.trainer.world_size


def test_different_schedules_are_reported_at_their_first_step(tmp_path, logged):
    train(tmp_path, DecaysByItsLoader(192, (24, 8)))
    steps = re.findall(OTHER_RATES + "Use `trainer.estimated_stepping_batches`", logged())
    assert 1 <= len(steps) <= 2, "each rank warns once at most"
    assert "1" in steps


@pytest.mark.long
def test_the_advised_schedule_is_that_of_ddp_and_is_not_reported(tmp_path, logged):
    own = train(tmp_path / "own", Decays(200, (24, 8)), accumulate_grad_batches=2)
    ddp = train(tmp_path / "ddp", Decays(200, (16, 16)), "ddp_fork", accumulate_grad_batches=2)
    assert [rank["scheduled"] for rank in own] == [rank["scheduled"] for rank in ddp]
    assert "different" not in logged()


@pytest.mark.parametrize("milestones", [(21, 22), (21, 21)], ids=["one step apart", "equal"])
def test_a_plain_loop_reports_learning_rates_that_differ_in_a_single_step(tmp_path, logged, milestones):
    def body(rank):
        optimizer = torch.optim.SGD((model := torch.nn.Linear(1, 1)).parameters(), lr=0.1)
        schedule = torch.optim.lr_scheduler.MultiStepLR(optimizer, [milestones[rank]])
        with LocalSGD(model, "auto") as replicas:
            for _ in replicas.batches(DataLoader(range(200), (6, 2)[rank]), 0):
                with replicas.step():
                    optimizer.step()
                schedule.step()

    run_processes(tmp_path, 2, body)
    expected = [] if milestones[0] == milestones[1] else ["16"]
    assert re.findall(OTHER_RATES + ".*`replicas.progress`", logged()) == expected


class Evaluates(Script):
    """Gathers in every evaluation step, and logs the number and the sum of the samples of all ranks."""

    def val_dataloader(self):
        return DataLoader(range(151), self.sizes[self.global_rank], **self.loader)

    def validation_step(self, batch, batch_idx):
        gathered = self.all_gather(batch).float()
        self.log_dict({"count": float(gathered.numel()), "sum": gathered.sum()}, reduce_fx="sum")

    test_dataloader, test_step = val_dataloader, validation_step


class Derives(Evaluates):
    def __init__(self, setting):
        super().__init__(192, (24, 8))
        self.setting = setting

    def setup(self, stage):
        setattr(self.trainer, self.setting, 48 // self.sizes[self.global_rank])


@pytest.mark.long
def test_different_accumulation_is_reported(tmp_path, logged):
    train(tmp_path, Derives("accumulate_grad_batches"))
    assert logged().count("`accumulate_grad_batches` is 2 on rank 0 and 6 on rank 1. Set the same value") == 1


@pytest.mark.long
def test_different_validation_intervals_raise_before_the_first_step(tmp_path):
    with pytest.raises(Exception, match=r"`val_check_interval` is 2 on rank 0 and 6 on rank 1. Set the same value"):
        train(tmp_path, Derives("val_check_interval"))


class Renamed(DistributedSampler):
    pass


class Backwards(DistributedSampler):
    def __iter__(self):
        return reversed(list(super().__iter__()))


@pytest.mark.long
def test_a_subclass_of_the_distributed_sampler_is_divided_by_batch_size(tmp_path):
    ranks = train(tmp_path, Script(192, (24, 8), sampler=Renamed), max_epochs=1, save_every=4)
    assert [[len(batch) for _, batch in rank["trained"]] for rank in ranks] == [[24] * 6, [8] * 6]
    assert samples_in(batches_of(ranks, 0)) == list(range(192))


@pytest.mark.long
def test_a_sampler_that_cannot_be_divided_is_reported(tmp_path):
    with warnings.catch_warnings():
        warnings.filterwarnings("error", "The ranks have the batch sizes")
        with pytest.raises(Exception, match=r"\[24, 8\], but `Backwards` chooses each rank's samples itself"):
            train(tmp_path, Script(192, (24, 8), sampler=Backwards), max_epochs=1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("sizes", "limit", "drop_last"),
    [((24, 8), 1.0, False), ((20, 12), 2, False), ((24, 8), 0.5, False), ((24, 8), 1.0, True)],
    ids=["all", "batches", "fraction", "drop_last"],
)
def test_evaluation_covers_the_samples_of_ddp_inside_and_outside_fit(tmp_path, sizes, limit, drop_last):
    options = {"limit_val_batches": limit, "limit_test_batches": limit, "max_epochs": 1}
    module = Evaluates(64, (16, 16), drop_last=drop_last)
    [expected] = trainer_for(tmp_path, module, "ddp_fork", **options).test(module)
    module = Evaluates(64, sizes, drop_last=drop_last)
    trainer = trainer_for(tmp_path, module, auto(), **options)
    trainer.fit(module)
    assert {name: trainer.callback_metrics[name].item() for name in expected} == expected
    assert trainer.test(module) == [expected]
