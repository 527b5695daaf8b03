"""State that a module computes from its first batch is rank 0's on all ranks; so are codebooks with moving averages."""

from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.forked_ranks import run_processes
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_gossip import Gossip

pytestmark = pytest.mark.forks

BATCH = 4


class ActNorm(nn.Module):
    """Standardises the first batch: Kingma, Dhariwal 2018 (Glow), arXiv:1807.03039."""

    initialized: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.loc = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        self.register_buffer("initialized", torch.tensor(False))

    def forward(self, x: Tensor) -> Tensor:
        if not self.initialized:
            self.loc.data.copy_(-x.mean(0))
            self.initialized.fill_(True)
        return x + self.loc


class Flow(Linear):
    """Trains very slowly, so that the norm's final state shows which first batch it was computed from.

    Args:
        skips: whether rank 1 skips its first batch.
    """

    def __init__(self, skips: bool = False) -> None:
        super().__init__()
        self.norm = ActNorm()
        self.skips = skips

    def training_step(self, batch: Any, batch_idx: int) -> Tensor | None:  # type: ignore[override]
        if self.skips and self.global_rank == 1 and batch_idx == 0:
            return None
        recorded(self).setdefault("first", batch[0])
        return super().training_step((self.norm(batch[0]), batch[1]), batch_idx)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=1e-9)


@pytest.mark.cases("accumulation")
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("elastic", {}),
        ("diloco", {}),
        ("downpour, warm-up", {}),
        ("elastic", {"accumulate_grad_batches": 2}),
        *(
            pytest.param(name, {}, marks=pytest.mark.long)
            for name in ("outer step", "asynchronous", "downpour, every step")
        ),
    ],
    ids=["elastic", "diloco", "warm-up", "accumulation", "outer step", "asynchronous", "downpour"],
)
def test_parameters_initialised_from_data_get_rank_0s_values(
    tmp_path: Path, name: str, options: dict[str, Any]
) -> None:
    ranks = fit(tmp_path, Flow(), strategy_of(name), max_epochs=1, **options)
    for rank in ranks:
        torch.testing.assert_close(rank["state"]["norm.loc"], -ranks[0]["first"].mean(0), rtol=0, atol=1e-6)


@pytest.mark.parametrize("name", ["elastic", pytest.param("local sgd", marks=pytest.mark.long)])
def test_a_rank_that_skips_its_first_batch_still_gets_rank_0s_values(tmp_path: Path, name: str) -> None:
    ranks = fit(tmp_path, Flow(skips=True), strategy_of(name), max_epochs=1)
    for rank in ranks:
        torch.testing.assert_close(rank["state"]["norm.loc"], -ranks[0]["first"].mean(0), rtol=0, atol=1e-6)


@pytest.mark.parametrize("asynchronous", [False, pytest.param(True, marks=pytest.mark.long)])
def test_parameters_initialised_from_data_get_rank_0s_values_in_a_plain_loop(
    tmp_path: Path, asynchronous: bool
) -> None:
    x = regression().tensors[0]

    def body(rank: int) -> Tensor:
        model = ActNorm()
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-9)
        with Gossip(model, asynchronous=asynchronous) as gossip:
            for step in range(4):
                with gossip.step():
                    model(x[rank + step :: 2][:BATCH]).sum().backward()
                    optimizer.step()
            return model.loc.detach().clone()

    for loc in run_processes(tmp_path, 2, body):
        torch.testing.assert_close(loc, -x[: 2 * BATCH : 2].mean(0), rtol=0, atol=1e-6)


class Codes(Linear):
    """A codebook with one code per batch row, initialised by the first batch, with moving averages; and BatchNorm."""

    codes: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("codes", torch.zeros(BATCH, 3, dtype=torch.float64))
        self.norm = nn.BatchNorm1d(3, dtype=torch.float64)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = batch
        self.codes.lerp_(x, 0.1 if self.codes.any() else 1.0)
        if self.trainer.global_step == 0:
            recorded(self)["first"] = x
        return super().training_step((self.norm(x), y), batch_idx)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        seen = recorded(self).setdefault("codes", {})
        seen[self.trainer.global_step] = self.codes.clone(), self.norm.running_mean.clone()  # type: ignore[union-attr]


@pytest.mark.long
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
def test_codes_are_rank_zeros_after_the_first_step_and_after_each_save(tmp_path: Path, evaluate: str) -> None:
    """Running statistics differ between replicas after the first step; a resumed run is equal bit for bit."""

    def train(folder: Path, epochs: int, path: Path | None = None) -> list[dict[str, Any]]:
        folder.mkdir(exist_ok=True)
        pl.seed_everything(3, verbose=False)
        saves = ModelCheckpoint(folder, filename="last", enable_version_counter=False)
        options: dict[str, Any] = {"callbacks": [saves], "enable_checkpointing": True, "ckpt_path": path}
        strategy = strategy_of("elastic", evaluate=evaluate)
        return fit(folder, Codes(), strategy, max_epochs=epochs, train=DataLoader(regression(), BATCH), **options)

    one, other = whole = train(tmp_path / "whole", 2)
    assert torch.equal(one["codes"][1][0], one["first"])
    for step in range(1, 12):
        (codes, mean), (theirs, their_mean) = one["codes"][step], other["codes"][step]
        assert torch.equal(codes, theirs) == (step in (1, 6)), step
        assert torch.equal(mean, their_mean) == (step == 1), step
    train(tmp_path / "parts", 1)
    for unbroken, resumed in zip(whole, train(tmp_path / "parts", 2, tmp_path / "parts/last.ckpt"), strict=True):
        for key, value in unbroken["state"].items():
            assert torch.equal(resumed["state"][key], value), key
