"""A frozen base model is neither copied nor averaged, and is saved once."""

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
            recorded(self)["copied"] = set(consensus.swap.held.consensus.shared.copy().shared.present())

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
        assert saved - {"layer.weight"} == {"layer.bias"}
        assert "layer.weight" in saved or (name == "downpour" and is_consensus)
        assert list(replica["state_dict"]) == list(checkpoint["state_dict"])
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
    expected, actual = (load_files(tmp_path / run)[0]["state_dict"] for run in ("unbroken", "broken"))
    assert torch.equal(expected["key"], actual["key"])


def test_a_frozen_parameter_is_rank_zeros_unless_it_was_trained(tmp_path: Path) -> None:
    class Unlike(Adapted):
        def on_train_batch_end(self, *_: Any) -> None:
            if not self.trainer.is_last_batch:
                return
            self.layer.requires_grad_(False)
            self.layer.weight.data.fill_(self.global_rank + 1)
            self.base.weight.data.fill_(self.global_rank + 1)

    pl.seed_everything(5, verbose=False)
    checkpoint = ModelCheckpoint(dirpath=tmp_path, save_last=True)
    strategy = ElasticGossipStrategy(start_method="fork")
    fit(tmp_path, Unlike(), strategy, max_epochs=1, callbacks=[checkpoint], enable_checkpointing=True)
    consensus, replicas = load_files(tmp_path)
    assert consensus["state_dict"]["layer.weight"].unique().tolist() == [1.5]
    assert [replica["state_dict"]["layer.weight"].unique().tolist() for replica in replicas] == [[1.0], [2.0]]
    assert consensus["state_dict"]["base.weight"].unique().tolist() == [1.0]
    assert [replica["state_dict"]["base.weight"] for replica in replicas] == [None, None]
