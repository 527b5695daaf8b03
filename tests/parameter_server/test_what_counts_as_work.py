"""Changes that count as a worker's update, and `adopt_rank_zero()`."""

import copy
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import Callback
from lightning.pytorch.core.optimizer import LightningOptimizer
from torch import Tensor, nn
from torch.nn.utils import prune
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy

pytestmark = pytest.mark.forks


KINDS = [
    "downpour",
    "downpour, two shards",
    "downpour, adagrad",
    "downpour, warm-up",
    "elastic",
    "elastic, delay",
    "push, links",
]
fixed_shares = partial(strategy_of, load_balancing=False)


class Momentum(Linear):
    """Keep an average of a layer as a submodule whose parameters belong to no optimizer."""

    def __init__(self) -> None:
        super().__init__()
        self.average = copy.deepcopy(self.layer)
        self.largest = 0.0

    def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
        with torch.no_grad():
            self.largest = max(self.largest, self.layer.weight.abs().max().item())
            for average, parameter in zip(self.average.parameters(), self.layer.parameters(), strict=True):
                average.lerp_(parameter, 0.5)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.layer.parameters(), lr=0.02)


class RecordAverages(Recorder):
    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        self.seen["own"] = [p.detach().clone() for p in pl_module.average.parameters()]
        self.seen["largest"] = pl_module.largest


@pytest.mark.long
@pytest.mark.parametrize(("evaluate", "frozen"), [("consensus", True), ("replica", True), ("consensus", False)])
def test_parameters_without_an_optimizer_are_not_summed_over_workers(
    tmp_path: Path, evaluate: Any, frozen: bool
) -> None:
    module = Momentum()
    module.average.requires_grad_(not frozen)
    strategy = DownpourStrategy(n_push=1, n_pull=1, reduction="sum", evaluate=evaluate, start_method="fork")
    train = DataLoader(regression(96), 4)
    results = fit(tmp_path, module, strategy, devices=4, recorder=RecordAverages(tmp_path), train=train, max_epochs=40)
    largest = max(result["largest"] for result in results)
    means = [torch.stack(values).mean(0) for values in zip(*(result["own"] for result in results), strict=True)]
    for rank, result in enumerate(results):
        assert result["state"]["average.weight"].abs().max() <= largest, (
            "the average stays within the network's own values"
        )
        expected = means if evaluate == "consensus" else results[rank]["own"]
        for name, value in zip(("average.weight", "average.bias"), expected, strict=True):
            torch.testing.assert_close(result["state"][name], value, rtol=0, atol=1e-12 if frozen else 1e-3)


class Searched(Linear):
    """A layer that Lightning's optimizer trains, and a policy that the program moves itself, as a line search does."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.policy = nn.Parameter(torch.zeros(3, dtype=torch.float64))

    def training_step(self, batch: Any, batch_idx: int) -> None:
        self.zero_grad()
        self.manual_backward(self.layer(batch[0]).sum() + (self.policy * batch[0]).sum())
        self.optimizers().step()
        if self.current_epoch < 2:
            self.policy.data -= 0.1 * self.policy.grad

    def on_train_epoch_end(self) -> None:
        self.trainer.save_checkpoint(Path(self.trainer.default_root_dir) / f"{self.current_epoch}.ckpt")

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.layer.parameters(), lr=0.01)


@pytest.mark.long
@pytest.mark.parametrize("server_lr", [0.5, None])
def test_parameters_that_the_program_sets_itself_move_as_under_ddp(tmp_path: Path, server_lr: float | None) -> None:
    """The policy rests in the last epoch, in which each worker pulls. A shard's boundary lies within it."""
    module = Searched()
    optimizer = server_lr and partial(torch.optim.SGD, lr=server_lr)
    options = {"shards": 4, "server_optimizer": optimizer, "evaluate": "replica", "load_balancing": False}
    expected = fit(tmp_path, copy.deepcopy(module), "ddp_fork", max_epochs=3)[0]["state"]
    for path in (None, tmp_path / "0.ckpt"):
        strategy = DownpourStrategy(2, 2, reduction="sum", start_method="fork", **options)
        for rank in fit(tmp_path, copy.deepcopy(module), strategy, max_epochs=3, ckpt_path=path):
            torch.testing.assert_close(rank["state"]["policy"], expected["policy"], rtol=0, atol=1e-12)
        moved = torch.load(tmp_path / "2.ckpt")["state_dict"]["layer.bias"] - module.layer.bias
        torch.testing.assert_close(moved, 2 * (server_lr or 1) * (expected["layer.bias"] - module.layer.bias))


class Unused(Linear):
    """A head that is frozen at the start, and is added to an optimizer during training."""

    def __init__(self, when: str) -> None:
        super().__init__()
        self.head = nn.Linear(3, 1, dtype=torch.float64).requires_grad_(False)
        self.when = when

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if batch_idx == 2 and self.when == "added":
            optimizer = self.optimizers()
            assert isinstance(optimizer, LightningOptimizer)
            optimizer.add_param_group({"params": self.head.requires_grad_().parameters()})
        if batch_idx == 2 and self.when == "unfrozen":
            self.layer.bias.requires_grad_(True)

    def configure_optimizers(self) -> Any:
        if self.when == "unfrozen":
            self.layer.bias.requires_grad_(False)
        return torch.optim.SGD(self.layer.parameters(), lr=0.01)


@pytest.mark.cases("unfrozen-layer.bias")
@pytest.mark.parametrize(("when", "named"), [("added", "head.weight"), ("unfrozen", "layer.bias")])
def test_parameters_trained_only_later_are_refused_by_name(tmp_path: Path, when: str, named: str) -> None:
    with pytest.raises(Exception, match=f"parameter '{named}' is trained now"):
        fit(tmp_path, Unused(when), DownpourStrategy(start_method="fork"), max_epochs=1)


def test_a_parameter_renamed_during_training_is_refused_as_renamed(tmp_path: Path) -> None:
    class Pruned(Linear):
        def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
            if batch_idx == 2:
                prune.l1_unstructured(self.layer, "weight", 1)

    with pytest.raises(Exception, match=r"'layer.weight' was renamed during training, probably to 'layer.weight_orig'"):
        fit(tmp_path, Pruned(), DownpourStrategy(start_method="fork"), max_epochs=1)


def test_without_a_lightning_optimizer_every_change_counts_as_an_update(tmp_path: Path) -> None:
    class ByHand(Linear):
        def __init__(self) -> None:
            super().__init__()
            self.automatic_optimization = False

        def training_step(self, batch: Any, batch_idx: int) -> Tensor:
            with torch.no_grad():
                self.layer.bias.add_(1.0)
            return torch.zeros(())

        def configure_optimizers(self) -> None:
            return None

    module = ByHand()
    nn.init.zeros_(module.layer.bias)
    results = fit(
        tmp_path, module, DownpourStrategy(n_push=2, n_pull=100, reduction="sum", start_method="fork"), max_epochs=1
    )
    assert [result["state"]["layer.bias"].item() for result in results] == [12.0, 12.0], "6 steps of each worker"


class ResetAllRanks(Callback):
    """Reset all ranks to rank 0's initial parameters: rank 0 loads them, and all ranks adopt them."""

    def __init__(self, at_step: int, then_stop_learning: bool = True) -> None:
        self.at_step, self.then_stop_learning = at_step, then_stop_learning
        self.kept: dict[str, Tensor] = {}

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        self.kept = copy.deepcopy(pl_module.state_dict())

    def on_train_batch_end(self, trainer: Any, pl_module: Any, *args: Any) -> None:
        if trainer.fit_loop.epoch_loop.total_batch_idx + 1 == self.at_step:
            if trainer.global_rank == 0:
                pl_module.load_state_dict(self.kept)
            trainer.strategy.adopt_rank_zero()
            recorder = next(c for c in trainer.callbacks if isinstance(c, Recorder))
            recorder.seen["adopted"] = copy.deepcopy(pl_module.state_dict())
            recorder.seen["kept"] = self.kept
            if self.then_stop_learning:
                for group in trainer.optimizers[0].param_groups:
                    group["lr"] = 0.0


class Counted(Linear):
    seen: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("seen", torch.zeros(2))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.seen += self.global_rank + 1
        return super().training_step(batch, batch_idx)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.02)


@pytest.mark.cases("downpour, two shards-5")
@pytest.mark.parametrize("at_step", [1, 5, 12])
@pytest.mark.parametrize("name", KINDS)
def test_all_ranks_adopt_the_parameters_of_rank_0(tmp_path: Path, name: str, at_step: int) -> None:
    """The learning rate is 0 afterwards, so any later change would come from an update made before the reset."""
    strategy = fixed_shares(name, evaluate="replica" if "warm-up" in name else "consensus")
    results = fit(tmp_path, Counted(), strategy, callbacks=[ResetAllRanks(at_step)], max_epochs=2)
    kept = results[0]["kept"]
    for result in results:
        for key, value in kept.items():
            assert torch.equal(result["adopted"][key], value)
            if key != "seen":
                assert torch.equal(result["state"][key], value), key


@pytest.mark.long
@pytest.mark.parametrize("name", ["downpour", "downpour, adagrad", "elastic, delay"])
def test_training_continues_after_adopting_rank_0(tmp_path: Path, name: str) -> None:
    train = DataLoader(regression(160), 4)
    results = fit(
        tmp_path, Counted(), fixed_shares(name), callbacks=[ResetAllRanks(5, False)], max_epochs=4, train=train
    )
    assert all(torch.equal(results[0]["state"][key], value) for key, value in results[1]["state"].items())
    moved = results[0]["state"]["layer.weight"] - results[0]["kept"]["layer.weight"]
    assert moved.abs().max() > 0.05
    assert results[0]["step"] == 80, "the step counter continues"


def test_adopt_rank_zero_is_refused_outside_of_training(tmp_path: Path) -> None:
    class Early(Callback):
        def on_validation_batch_start(self, trainer: Any, *args: Any) -> None:
            trainer.strategy.adopt_rank_zero()

    with pytest.raises(RuntimeError, match=r"only during `fit`.*adopt_consensus\(\)"):
        ElasticGossipStrategy().adopt_rank_zero()
    with pytest.raises(Exception, match="within a validation"):
        fit(
            tmp_path,
            Linear(),
            ElasticGossipStrategy(start_method="fork"),
            callbacks=[Early()],
            val=DataLoader(regression(), 4),
            num_sanity_val_steps=0,
        )
