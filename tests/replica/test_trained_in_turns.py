"""Parameters that are frozen for a time, as in GANs or alternating training, are still exchanged."""

from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded
from helpers.forked_ranks import run_processes
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn

from lightning_gossip import (
    DownpourStrategy,
    Gossip,
)

pytestmark = pytest.mark.forks

KINDS = ["elastic", "elastic, delay", "pull", "local sgd", "diloco", "downpour, every step"]
replicas = partial(strategy_of, evaluate="replica", load_balancing=False)


class InStep(Linear):
    """Keeps Downpour's workers together, and their replicas up to date."""

    def on_train_batch_start(self, *_: Any) -> None:
        if isinstance(self.trainer.strategy, DownpourStrategy):  # a worker could end before the other
            self.trainer.strategy.exchange.discard()  # waits for the answers, which the next step applies
            self.trainer.strategy.barrier()


class Adversaries(InStep):
    """Freezes its critic at the end of each step. The last half of the steps changes nothing, so replicas converge.

    Args:
        frozen: whether the critic is frozen at the start of training, as after an earlier training.
    """

    def __init__(self, frozen: bool = False) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.critic = nn.Linear(3, 1, dtype=torch.float64).requires_grad_(not frozen)
        self.backbone = nn.Linear(100, 100).requires_grad_(False)

    def training_step(self, batch: Any, batch_idx: int) -> None:
        x, y = batch
        rate = 0.1 if batch_idx < 3 else 0.0
        for part, optimizer in zip((self.critic, self.layer), self.optimizers(), strict=True):  # type: ignore[arg-type]
            self.critic.requires_grad_(part is self.critic)
            optimizer.param_groups[0]["lr"] = rate
            optimizer.zero_grad()
            self.manual_backward(nn.functional.mse_loss(part(x).squeeze(1), y))
            optimizer.step()
            optimizer.zero_grad()

    def on_train_epoch_end(self) -> None:
        stats = self.trainer.strategy.exchange.stats
        if hasattr(stats, "exchanges"):  # Downpour counts pushes
            recorded(self)["sent"] = stats.bytes_sent / stats.exchanges

    def configure_optimizers(self) -> Any:
        return [torch.optim.SGD(part.parameters(), lr=0.1) for part in (self.critic, self.layer)]


@pytest.mark.cases("elastic", "local sgd")
@pytest.mark.parametrize("name", KINDS)
def test_a_critic_that_is_frozen_whenever_a_step_begins_is_exchanged(tmp_path: Path, name: str) -> None:
    one, other = fit(tmp_path, Adversaries(), replicas(name), max_epochs=1)
    for key in ("critic.weight", "layer.weight"):
        torch.testing.assert_close(
            one["state"][key], other["state"][key], rtol=0, atol=0.02 if name == "diloco" else 1e-9
        )
    if name == "elastic":
        assert one["sent"] == 2 * 4 * 8, "the backbone is never trained, and not sent"


@pytest.mark.parametrize("name", ["elastic", pytest.param("local sgd", marks=pytest.mark.long)])
def test_a_critic_that_was_frozen_when_training_began_is_exchanged(tmp_path: Path, name: str) -> None:
    one, other = fit(tmp_path, Adversaries(frozen=True), replicas(name), max_epochs=1)
    torch.testing.assert_close(one["state"]["critic.weight"], other["state"]["critic.weight"], rtol=0, atol=1e-9)


def test_downpour_refuses_a_critic_that_was_frozen_when_training_began(tmp_path: Path) -> None:
    with pytest.raises(Exception, match=r"'critic.weight' is trained now, but was not when the training started"):
        fit(tmp_path, Adversaries(frozen=True), replicas("downpour, every step"), max_epochs=1)


class Turns(InStep):
    """Trains its two layers alternately, one epoch each."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Linear(3, 3, dtype=torch.float64)

    def on_train_epoch_start(self) -> None:
        self.first.requires_grad_(self.current_epoch % 2 == 0)
        self.layer.requires_grad_(self.current_epoch % 2 == 1)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = batch
        return super().training_step((torch.tanh(self.first(x)), y), batch_idx)

    def on_train_epoch_end(self) -> None:
        recorded(self)[f"epoch {self.current_epoch}"] = self.first.weight.detach().clone()

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.long
@pytest.mark.parametrize("name", KINDS)
def test_a_layer_is_exchanged_after_its_turn_and_a_resume_is_exact(tmp_path: Path, name: str) -> None:
    def train(folder: Path, epochs: int, path: Path | None = None) -> list[dict[str, Any]]:
        folder.mkdir(exist_ok=True)
        pl.seed_everything(3, verbose=False)
        saves = ModelCheckpoint(folder, filename="last", enable_version_counter=False)
        options: dict[str, Any] = {"callbacks": [saves], "enable_checkpointing": True, "ckpt_path": path}
        apart = {} if "downpour" in name else {"overlap": True}  # else the replicas would be equal after each round
        return fit(folder, Turns(), replicas(name, **apart), max_epochs=epochs, **options)

    one, other = whole = train(tmp_path / "whole", 2)
    assert not torch.equal(one["epoch 0"], other["epoch 0"])
    torch.testing.assert_close(one["epoch 1"], other["epoch 1"], rtol=0, atol=0.02 if name == "diloco" else 1e-9)
    if name != "downpour, every step":  # its order of events varies
        train(tmp_path / "parts", 1)
        for unbroken, resumed in zip(whole, train(tmp_path / "parts", 2, tmp_path / "parts/last.ckpt"), strict=True):
            for key, value in unbroken["state"].items():
                assert torch.equal(resumed["state"][key], value), key


def test_asynchronous_ranks_exchange_frozen_parameters(tmp_path: Path) -> None:
    """A plain loop runs until two exchanges were applied after the last update; the first may have older values."""

    def body(rank: int) -> Tensor:
        critic = nn.Linear(3, 1, dtype=torch.float64)
        optimizer = torch.optim.SGD(critic.parameters(), lr=0.1)
        with Gossip(critic, asynchronous=True) as gossip:
            for _ in range(3):
                with gossip.step():
                    critic.requires_grad_(True)
                    critic(torch.full((1, 3), 1.0 + rank, dtype=torch.float64)).sum().backward()
                    optimizer.step()
                    critic.requires_grad_(False)
            gossip.wait_for_all()
            before = gossip.stats.exchanges
            while gossip.stats.exchanges < before + 2:
                with gossip.step():
                    pass
            return critic.weight.detach().clone()

    one, other = run_processes(tmp_path, 2, body)
    torch.testing.assert_close(one, other, rtol=0, atol=1e-9)
