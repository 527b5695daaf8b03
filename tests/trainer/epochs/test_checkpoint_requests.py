"""Callbacks that save at a step that only some ranks reach: all ranks take part in the save."""

from pathlib import Path
from typing import Any

import pytest
from helpers.forked_fit import Linear, fit
from helpers.load_balancing import Numbered, Walk, alike, downpour, samples, train
from helpers.schemes import strategy_of
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import Callback, LambdaCallback, ModelCheckpoint
from torch.utils.data import DataLoader, Subset

from lightning_gossip import ElasticGossipStrategy

pytestmark = pytest.mark.forks


class EveryTenth(Callback):
    """Saves with `trainer.save_checkpoint`, as users do."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def on_train_batch_end(self, trainer: Any, *args: Any) -> None:
        if trainer.global_step % 10 == 0:
            trainer.save_checkpoint(self.folder / f"{trainer.global_step}.ckpt")


class Unequal(Walk):
    def train_dataloader(self) -> Any:
        rows = (16, 46)[self.trainer.global_rank]
        return DataLoader(Subset(Numbered(46), range(rows)), 2)


def saved(folder: Path) -> list[int]:
    return sorted(int(path.stem) for path in folder.glob("*.ckpt") if path.stem.isdecimal())


@pytest.mark.long
def test_a_rank_without_batches_takes_part_in_saves(tmp_path: Path) -> None:
    strategy = ElasticGossipStrategy(start_method="fork", timeout=TIMEOUT)
    options: dict[str, Any] = {"devices": 2, "use_distributed_sampler": False}
    results = train(tmp_path, Unequal(), strategy, callbacks=[EveryTenth(tmp_path)], max_epochs=2, **options)
    alike(results, "step")
    assert results[0]["saved"] == saved(tmp_path) == [10, 20, 30, 40]


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        ({}, {}),
        ({"load_balancing": False}, {}),
        ({}, {"val_check_interval": 7}),
        ({"evaluate": "replica"}, {}),
    ],
    ids=str,
)
def test_ranks_of_unequal_speed_take_part_in_saves(
    tmp_path: Path, strategy: dict[str, Any], options: dict[str, Any]
) -> None:
    """The first rank that reaches a step triggers the save, also next to Lightning's own checkpoints."""
    other = ModelCheckpoint(tmp_path / "other", every_n_train_steps=15, filename="{step}", save_top_k=-1)
    callbacks = [EveryTenth(tmp_path), other]
    module = Walk(160, (0.03, 0.01))
    results = train(tmp_path, module, downpour(**strategy), callbacks=callbacks, devices=2, max_epochs=2, **options)
    alike(results)
    steps = [step for step in range(1, results[0]["global_step"] + 1) if step % 10 == 0 or step % 15 == 0]
    assert sorted(results[0]["saved"]) == sorted(steps + [step for step in steps if step % 30 == 0]), "each once"
    assert saved(tmp_path) == [step for step in steps if step % 10 == 0]
    resumed = train(tmp_path, Walk(160), downpour(**strategy), devices=2, ckpt_path=tmp_path / "10.ckpt", max_epochs=2)
    alike(resumed)
    assert strategy.get("load_balancing") is False or samples(resumed, 1) == list(range(160))


@pytest.mark.cases("elastic, period-on_train_end-consensus")
@pytest.mark.parametrize(
    ("hook", "evaluate"),
    [("on_train_epoch_end", "consensus"), ("on_train_epoch_start", "replica"), ("on_train_end", "consensus")],
)
@pytest.mark.parametrize("scheme", ["asynchronous", "downpour", "elastic, period", "diloco"])
def test_a_save_on_rank_zero_alone_is_named(tmp_path, scheme, hook, evaluate):
    def save(trainer, module):
        if trainer.is_global_zero:
            trainer.save_checkpoint(tmp_path / "alone.ckpt")

    strategy = strategy_of(scheme, evaluate=evaluate)
    with pytest.raises(Exception, match=r"trainer.save_checkpoint.*also.*`is_global_zero`") as caught:
        fit(tmp_path, Linear(), strategy, max_epochs=2, callbacks=[LambdaCallback(**{hook: save})])
    assert "same number of batches" not in str(caught.value)
