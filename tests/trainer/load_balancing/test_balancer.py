"""Dynamic load balancing under Lightning: each sample is used once per epoch, and all ranks end the epoch together."""

import gc
import weakref
from collections import Counter
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import recorded
from helpers.load_balancing import SLOW, Numbered, Plain, Rows, Walk, batches, downpour, late_batches, samples, train
from lightning.pytorch.callbacks import LearningRateFinder
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SubsetRandomSampler

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy, GossipStrategy, LocalSGDStrategy
from lightning_gossip.batches.batch_queue import AHEAD

pytestmark = pytest.mark.forks

# -- epochs -----------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_ranks_of_unequal_speed_use_each_sample_once_per_epoch(tmp_path: Path) -> None:
    results = train(tmp_path, Walk(400), ticks=(12, 1, 1, 1), max_epochs=3)
    orders = set()
    for epoch in range(3):
        assert samples(results, epoch) == list(range(400))
        counts = batches(results, epoch)
        assert counts[0] < 35 < min(counts[1:]), "all had 50 with fixed shards"
        assert late_batches(results, epoch) <= 1 + AHEAD
        assert all(result["lasts"][epoch] for result in results), "`is_last_batch` was set at the last batch"
        orders.add(tuple(results[1]["epochs"][epoch][0]))
    assert len(orders) == 3, "each epoch has another order"
    assert all(result["first"] == 50 for result in results), "an equal shard"
    assert [epoch for epoch, _ in results[0]["validated"]] == [0, 1, 2]
    assert len({tuple(result["validated"]) for result in results}) == 1


@pytest.mark.long
@pytest.mark.parametrize(
    "loader",
    [
        {"num_workers": 2},
        {"num_workers": 2, "persistent_workers": True, "in_order": False},
        {"shuffle": False},  # Lightning also shuffles if it creates the sampler
        {"drop_last": True, "batch_size": 5},
        {"batch_size": 5},
        {"batch_size": None},
    ],
    ids=str,
)
def test_loader_options(tmp_path: Path, loader: dict[str, Any]) -> None:
    results = train(tmp_path, Walk(102, **loader), ticks=SLOW, devices=3, max_epochs=3)
    expected = 90 if loader.get("drop_last") else 102
    for epoch in range(3):
        seen = samples(results, epoch)
        assert len(seen) == len(set(seen)) == expected
        assert all(result["lasts"][epoch] for result in results)


class Buckets(BatchSampler):
    """Batches of two sizes in random order, drawn from torch's global generator."""

    def __iter__(self) -> Any:
        order = list(self.sampler)
        cuts = [order[:9], order[9:12], *(order[k : k + self.batch_size] for k in range(12, len(order), 3))]
        return (cuts[k] for k in torch.randperm(len(cuts)).tolist())


def test_a_custom_batch_sampler(tmp_path: Path) -> None:
    class Bucketed(Walk):
        def train_dataloader(self) -> Any:
            torch.manual_seed(self.trainer.global_rank)
            data = Numbered(60)
            return DataLoader(data, batch_sampler=Buckets(RandomSampler(data), 3, False))

    results = train(tmp_path, Bucketed(), devices=3, max_epochs=2)
    for epoch in range(2):
        assert samples(results, epoch) == list(range(60))
        assert Counter(len(batch) for result in results for batch in result["epochs"][epoch]) == {9: 1, 3: 17}


@pytest.mark.long
@pytest.mark.parametrize(
    ("limit", "expected"), [(5, 15), (0.5, 24), (1.0, 48), (100, 48), (1, 3)], ids=lambda value: str(value)
)
def test_batch_limits_apply_to_an_equal_share(tmp_path: Path, limit: Any, expected: int) -> None:
    results = train(tmp_path, Walk(96), devices=3, limit_train_batches=limit, max_epochs=2)
    for epoch in range(2):
        seen = samples(results, epoch)
        assert len(seen) == len(set(seen)) == 2 * expected
    assert results[0]["first"] == expected / 3


def test_ranks_with_different_seeds_use_each_sample_once(tmp_path: Path) -> None:
    class Seeded(Walk):
        def setup(self, stage: str) -> None:
            pl.seed_everything(self.trainer.global_rank, verbose=False)

    results = train(tmp_path, Seeded(60), devices=2, max_epochs=2)
    for epoch in range(2):
        assert samples(results, epoch) == list(range(60))


def test_datasets_that_differ_between_ranks_are_an_error(tmp_path: Path) -> None:
    class Different(Walk):
        def train_dataloader(self) -> Any:
            return DataLoader(Numbered(60 + self.trainer.global_rank), 2)

    with pytest.raises(
        Exception, match=r"the same dataset and batch sampler on all ranks, or remove `load_balancing=True`"
    ):
        train(tmp_path, Different(), devices=2, max_epochs=1)


class Fetchers(pl.Callback):
    """Counts Lightning's data fetchers that are still alive at the end, with the garbage collector off."""

    def __init__(self) -> None:
        self.seen: list[weakref.ref[Any]] = []

    def on_train_epoch_start(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        gc.disable()
        self.seen.append(weakref.ref(trainer.fit_loop._data_fetcher))

    def on_train_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        recorded(pl_module)["fetchers"] = len({id(ref()) for ref in self.seen if ref() is not None})
        self.seen.clear()


@pytest.mark.long
@pytest.mark.parametrize("load_balancing", [True, False])
def test_reloading_the_loader_frees_the_old_data_fetchers(tmp_path: Path, load_balancing: bool) -> None:
    options: dict[str, Any] = {"max_epochs": 4, "reload_dataloaders_every_n_epochs": 1, "callbacks": [Fetchers()]}
    results = train(
        tmp_path, Walk(48), ElasticGossipStrategy(start_method="fork", load_balancing=load_balancing), **options
    )
    assert [result["fetchers"] for result in results] == [1] * len(results)


def test_iterating_the_loader_during_training_takes_no_batches(tmp_path: Path) -> None:
    class IteratesLoader(Walk):
        def on_train_batch_end(self, *args: Any) -> None:
            loader: Any = self.trainer.train_dataloader
            assert len(list(loader)) == 12

    results = train(tmp_path, IteratesLoader(48), devices=2, max_epochs=2)
    for epoch in range(2):
        assert samples(results, epoch) == list(range(48))


def test_a_loader_iterator_in_the_training_step(tmp_path: Path) -> None:
    class Iterating(Walk):
        def training_step(self, dataloader_iter: Any) -> Any:  # type: ignore[override]
            batch, index, _ = next(dataloader_iter)
            return super().training_step(batch, index)

    results = train(tmp_path, Iterating(48), devices=2, max_epochs=2)
    for epoch in range(2):
        assert samples(results, epoch) == list(range(48))


@pytest.mark.long
def test_estimated_steps_assume_equal_shares(tmp_path: Path) -> None:
    class Scheduled(Walk):
        def configure_optimizers(self) -> Any:
            recorded(self)["estimated"] = self.trainer.estimated_stepping_batches
            optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
            schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
            return [optimizer], [{"scheduler": schedule, "interval": "epoch"}]

        def on_train_end(self) -> None:
            recorded(self)["lr"] = self.trainer.optimizers[0].param_groups[0]["lr"]

    results = train(tmp_path, Scheduled(96), ticks=SLOW, max_epochs=3, accumulate_grad_batches=2)
    assert all(result["estimated"] == 18 for result in results)
    assert all(result["lr"] == pytest.approx(0.0125) for result in results), "once an epoch"
    for epoch in range(3):
        assert samples(results, epoch) == list(range(96))


def test_loaders_that_are_reloaded_every_epoch(tmp_path: Path) -> None:
    results = train(tmp_path, Walk(60), devices=2, max_epochs=3, reload_dataloaders_every_n_epochs=1)
    for epoch in range(3):
        assert samples(results, epoch) == list(range(60))


@pytest.mark.long
def test_the_learning_rate_finder_takes_no_batches_from_the_first_epoch(tmp_path: Path) -> None:
    class Tunable(Walk):
        def __init__(self) -> None:
            super().__init__(120)
            self.lr = 0.01

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=self.lr)

        def on_train_epoch_start(self) -> None:
            recorded(self).pop("epochs", None) if self.trainer.current_epoch == 0 else None

    finder = LearningRateFinder(num_training_steps=12, early_stop_threshold=None)
    results = train(tmp_path, Tunable(), devices=2, callbacks=[finder], max_epochs=2)
    for epoch in range(2):
        assert samples(results, epoch) == list(range(120))


@pytest.mark.long
def test_warm_up_batches_reduce_the_other_ranks_shares(tmp_path: Path) -> None:
    results = train(tmp_path, Walk(240, (0.01,) * 3), downpour(warmup_steps=15), devices=3, max_epochs=2)
    assert batches(results, 0)[0] >= 15
    for epoch in range(2):
        assert samples(results, epoch) == list(range(240))


def test_fast_dev_run(tmp_path: Path) -> None:
    results = train(tmp_path, Walk(60), devices=2, fast_dev_run=2)
    assert batches(results, 0) == [2, 2]


# -- data that cannot be requested on demand --------------------------------------------------------------------------


UNSUPPORTED = {
    "iterable": (lambda: DataLoader(Rows(), 2), "Rows is iterable"),
    "sampler": (
        lambda: DataLoader(Numbered(25), 2, sampler=SubsetRandomSampler(range(25)[dist.get_rank() :][:24])),
        "draw in different orders",
    ),
    "distributed": (
        lambda: DataLoader(Numbered(24), 2, sampler=torch.utils.data.DistributedSampler(Numbered(24), 2, 0)),
        "draw in different orders",
    ),
    "two": (lambda: [DataLoader(Numbered(24), 2), DataLoader(Numbered(24), 2)], "2 loaders at once"),
    "few": (lambda: DataLoader(Numbered(2), 2), "1 batches for 2 ranks"),
    "plain": (Plain, "a Plain is no torch DataLoader"),
}


class Unsupported(Walk):
    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name

    def train_dataloader(self) -> Any:
        return UNSUPPORTED[self.name][0]()

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        return super().training_step(batch[0] if isinstance(batch, list) and len(batch) == 2 else batch, batch_idx)


@pytest.mark.cases("sampler")
@pytest.mark.parametrize("name", UNSUPPORTED)
def test_unsupported_loaders_use_fixed_shards(tmp_path: Path, name: str) -> None:
    results = train(tmp_path, Unsupported(name), downpour(load_balancing=None), devices=2, max_epochs=2)
    counts = batches(results, 1)
    assert counts == {"iterable": [12, 12], "few": [1, 1], "plain": [8, 8]}.get(name, [6, 6])


@pytest.mark.cases("few", "sampler")
@pytest.mark.parametrize("name", UNSUPPORTED)
def test_load_balancing_with_an_unsupported_loader_is_an_error(tmp_path: Path, name: str) -> None:
    with pytest.raises(Exception, match=f"`load_balancing=True` needs .* but .*{UNSUPPORTED[name][1]}"):
        train(tmp_path, Unsupported(name), downpour(load_balancing=True), devices=2, max_epochs=1)


@pytest.mark.long
def test_load_balancing_with_data_of_each_rank_is_an_error(tmp_path: Path) -> None:
    options: dict[str, Any] = {"devices": 2, "max_epochs": 1, "use_distributed_sampler": False}
    assert batches(train(tmp_path, Walk(24), downpour(load_balancing=None), **options), 0) == [12, 12]
    with pytest.raises(
        Exception, match=r"`load_balancing=True` needs .*use_distributed_sampler=False.*Use one DataLoader"
    ):
        train(tmp_path, Walk(24), downpour(load_balancing=True), **options)


@pytest.mark.parametrize("strategy", [DownpourStrategy, ElasticGossipStrategy, GossipStrategy, LocalSGDStrategy])
def test_bad_arguments(strategy: Any) -> None:
    with pytest.raises(ValueError, match=r"`load_balancing` must be .*True.*'yes'"):
        strategy(load_balancing="yes")
    with pytest.raises(ValueError, match=r"`epoch_ends` must be .*'all'.*'first'.*'last'"):
        strategy(epoch_ends="last")
    with pytest.raises(ValueError, match=r"`epoch_ends='first'` is for fixed data shards.*`load_balancing=True`"):
        strategy(load_balancing=True, epoch_ends="first")
    values = strategy(load_balancing=False, epoch_ends="first").hyperparameters
    assert (values["load_balancing"], values["epoch_ends"]) == (False, "first")
    assert strategy().hyperparameters == strategy(load_balancing=None).hyperparameters == values | {"epoch_ends": "all"}


def test_load_balancing_on_a_single_rank(tmp_path: Path) -> None:
    results = train(tmp_path, Walk(24), downpour(load_balancing=True), devices=1, max_epochs=2)
    assert batches(results, 1) == [12]
