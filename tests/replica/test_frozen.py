"""A frozen base model is neither copied nor averaged, and is saved once. Values that differ between ranks are kept."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.checkpoint_files import stored
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import EMAWeightAveraging, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy

pytestmark = pytest.mark.forks


class Adapted(Linear):
    """A frozen base, a frozen parameter that each rank changes by itself, and a layer that trains."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(3, 3, dtype=torch.float64).requires_grad_(False)
        self.key = nn.Parameter(torch.ones(3, dtype=torch.float64), requires_grad=False)

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        x, y = batch
        return nn.functional.mse_loss(self.layer(self.base(x)).squeeze(1), y)

    def on_train_batch_end(self, *_: Any) -> None:
        self.key.data.mul_(0.9).add_(self.layer.weight.data[0], alpha=0.1)  # without a change of its version counter

    def on_validation_epoch_start(self) -> None:
        consensus: Any = self.trainer.strategy.evaluation.consensus  # type: ignore[attr-defined]
        if consensus is not None and consensus.holds:
            recorded(self)["copied"] = set(consensus._consensus.shared.copy().shared.present())

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        own = dict(self.named_parameters())
        state = checkpoint["state_dict"]
        recorded(self)["in place"] = {n for n, p in own.items() if state[n].data_ptr() == p.data_ptr()}


def train(folder: Path, strategy: Any, epochs: int, ckpt_path: Any = None, callbacks: Any = ()) -> list[dict[str, Any]]:
    folder.mkdir(exist_ok=True)
    pl.seed_everything(5, verbose=False)
    checkpoint = ModelCheckpoint(dirpath=folder, save_last=True)
    loader = DataLoader(regression(), 4)
    return fit(
        folder,
        Adapted(),
        strategy,
        val=DataLoader(regression(), 24),
        train=loader,
        callbacks=[checkpoint, *callbacks],
        ckpt_path=ckpt_path,
        enable_checkpointing=True,
        max_epochs=epochs,
    )


def load_files(folder: Path) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Load the checkpoint and each rank's file."""
    path = folder / "last.ckpt"
    checkpoint = torch.load(path, weights_only=True)
    return checkpoint, [stored(path, rank) for rank in range(2)]


@pytest.fixture(autouse=True)
def small_tensors_count(monkeypatch: Any) -> None:
    monkeypatch.setattr("lightning_gossip.checkpointing.references.SMALLEST", 16)


BASE = {"base.weight", "base.bias"}


@pytest.mark.cases("diloco-replica")
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
@pytest.mark.parametrize("name", ["elastic", "diloco", "downpour"])
def test_equal_frozen_parameters_are_not_copied_and_are_saved_once(tmp_path: Path, name: str, evaluate: str) -> None:
    apart = {} if name == "downpour" else {"overlap": True}  # else the replicas would equal the checkpoint
    ranks = train(tmp_path, strategy_of(name, evaluate=evaluate, **apart), 2)
    checkpoint, replicas = load_files(tmp_path)
    for rank, replica in zip(ranks, replicas, strict=True):
        if evaluate == "consensus":
            assert not rank["copied"] & BASE
            assert {"layer.weight", "layer.bias", "key"} <= rank["copied"]
        assert rank["in place"] >= BASE
        saved = {key for key, value in replica["state_dict"].items() if value is not None}
        # The last worker to push may equal the server. The bias tells, because it is too small for a reference.
        is_consensus = torch.equal(replica["state_dict"]["layer.bias"], checkpoint["state_dict"]["layer.bias"])
        assert saved - {"layer.weight"} == {"layer.bias", "key"}
        assert "layer.weight" in saved or (name == "downpour" and is_consensus)
        assert list(replica["state_dict"]) == list(checkpoint["state_dict"])
    assert not torch.equal(*(replica["state_dict"]["key"] for replica in replicas))
    assert all(value is not None for value in checkpoint["state_dict"].values())


@pytest.mark.long
@pytest.mark.parametrize("ema", [False, True])
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
def test_a_resume_restores_frozen_parameters(tmp_path: Path, evaluate: str, ema: bool) -> None:
    def make() -> Any:
        return ElasticGossipStrategy(alpha=0.3, period=4, delay=3, evaluate=evaluate, start_method="fork")  # type: ignore[arg-type]

    def callbacks() -> list[Any]:
        return [EMAWeightAveraging(decay=0.8)] if ema else []

    unbroken = train(tmp_path / "unbroken", make(), 4, callbacks=callbacks())
    train(tmp_path / "broken", make(), 2, callbacks=callbacks())
    resumed = train(tmp_path / "broken", make(), 4, tmp_path / "broken" / "last.ckpt", callbacks())
    for one, other in zip(unbroken, resumed, strict=True):
        for key, value in one["state"].items():
            assert torch.equal(other["state"][key], value), key
    _, expected = load_files(tmp_path / "unbroken")
    _, actual = load_files(tmp_path / "broken")
    for one, other in zip(expected, actual, strict=True):  # including the values that differ between ranks
        assert torch.equal(one["state_dict"]["key"], other["state_dict"]["key"])


def test_parameters_that_differ_between_ranks_are_in_each_ranks_file(tmp_path: Path) -> None:
    """This holds for frozen and trainable values."""

    class Unlike(Adapted):
        def on_train_epoch_start(self) -> None:
            self.base.weight.data.fill_(float(self.global_rank))

    pl.seed_everything(5, verbose=False)
    checkpoint = ModelCheckpoint(dirpath=tmp_path, save_last=True)
    strategy = ElasticGossipStrategy(start_method="fork")
    fit(tmp_path, Unlike(), strategy, max_epochs=1, callbacks=[checkpoint], enable_checkpointing=True)
    consensus, replicas = load_files(tmp_path)
    assert [replica["state_dict"]["base.weight"].unique().tolist() for replica in replicas] == [[0.0], [1.0]]
    assert consensus["state_dict"]["base.weight"].unique().tolist() == [0.5]
    assert replicas[0]["state_dict"]["base.bias"] is None
