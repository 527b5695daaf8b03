"""Without load balancing, a resumed epoch continues where it was saved, on any number of ranks."""

import pytest
from helpers.awkward_sizes import Script, batches_of, samples_in, train
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, SubsetRandomSampler

pytestmark = [
    pytest.mark.forks,
    pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint", "ignore:Resuming all ranks from the"),
]


class Reversed(BatchSampler):
    def __iter__(self):
        return reversed(list(super().__iter__()))


class OwnBatches(Script):
    def train_dataloader(self):
        data = range(self.samples)
        return DataLoader(data, batch_sampler=Reversed(DistributedSampler(data), 8, drop_last=False))


SCRIPTS = {
    "padding": lambda: Script(101, (8, 8), steps=14),
    "drop_last, workers": lambda: Script(111, (8, 8), drop_last=True, num_workers=1),
    "own DistributedSampler": lambda: Script(101, (8, 8), sampler=lambda d: DistributedSampler(d, drop_last=True)),
    "random sampler": lambda: Script(100, (8, 8), sampler=SubsetRandomSampler),
    "own batch sampler": lambda: OwnBatches(101, (8, 8)),
}


@pytest.mark.long
@pytest.mark.parametrize("name", SCRIPTS)
def test_each_rank_trains_the_batches_of_an_uninterrupted_run(tmp_path, name):
    whole = train(tmp_path, SCRIPTS[name](), save_every=10)
    rest = train(tmp_path / "rest", SCRIPTS[name](), ckpt_path=tmp_path / "step=10.ckpt")
    for before, after in zip(whole, rest, strict=True):
        assert after["trained"] == before["trained"][10:]
        assert (after["steps"], after["scheduled"]) == (before["steps"], before["scheduled"])


@pytest.mark.cases("three to two")
@pytest.mark.parametrize(
    ("before", "after", "step"),
    [((8, 8, 8), (8, 8), 5), ((12, 12), (12, 12, 12), 5), ((8, 8, 8), (12, 12), 5), ((8, 8, 8), (8, 8), 8)],
    ids=["three to two", "two to three", "same global batch", "last batch"],
)
def test_other_ranks_train_each_sample_once_and_finish_the_schedule(tmp_path, before, after, step):
    first = train(tmp_path, Script(192, before, steps=16), save_every=step, max_epochs=1)
    rest = train(tmp_path / "rest", Script(192, after, steps=16), ckpt_path=tmp_path / f"step={step}.ckpt")
    assert samples_in(batches_of(first, 0, until=step) + batches_of(rest, 0)) == list(range(192))
    assert samples_in(batches_of(rest, 1)) == list(range(192))
    assert [rank["scheduled"] for rank in rest] == [[16]] * len(after)
    assert len({len(rank["trained"]) for rank in rest}) == 1


@pytest.mark.long
def test_a_resumed_epoch_is_saved_and_resumed_again(tmp_path):
    """An epoch of 3,840 samples has 80 steps on three ranks."""
    trained, path = [], None
    for ranks, step in ((3, 45), (2, 60), (3, None)):
        folder = tmp_path / str(step)
        run = train(folder, Script(3840, (16,) * ranks, steps=80), ckpt_path=path, save_every=step, max_epochs=1)
        trained += batches_of(run, 0, until=step)
        path = folder / f"step={step}.ckpt"
        assert run[0]["scheduled"] == [80]
    assert samples_in(trained) == list(range(3840))


@pytest.mark.long
def test_a_limited_epoch_keeps_its_steps_on_more_ranks(tmp_path):
    options = {"limit_train_batches": 8, "max_epochs": 1}
    first = train(tmp_path, Script(400, (8, 8), steps=8), save_every=6, **options)
    rest = train(tmp_path / "rest", Script(400, (8, 8, 8), steps=8), ckpt_path=tmp_path / "step=6.ckpt", **options)
    assert rest[0]["scheduled"] == [8]
    assert len(set(samples_in(batches_of(first, 0, until=6) + batches_of(rest, 0)))) == 6 * 16 + 2 * 24
