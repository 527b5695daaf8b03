"""A plain training loop that makes the steps of a `Trainer.fit` of `forked.Linear`."""

from typing import Any

import lightning.pytorch as pl
import torch
from helpers.forked_fit import Linear, regression
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

RANKS, EPOCHS = 4, 3


def share(rank: int, ranks: int) -> Any:
    x, y = regression().tensors
    return DataLoader(TensorDataset(x[rank::ranks], y[rank::ranks]), 4)


def train(gossip: Any, model: Linear, optimizer: torch.optim.Optimizer, rank: int, epochs: int) -> None:
    for _ in range(epochs):
        for batch in share(rank, RANKS):
            with gossip.step():
                optimizer.zero_grad()
                nn.functional.mse_loss(model.layer(batch[0]).squeeze(1), batch[1]).backward()
                optimizer.step()


def made() -> tuple[Linear, Any]:
    pl.seed_everything(3, verbose=False)
    model = Linear()
    return model, model.configure_optimizers()


def copied(module: nn.Module) -> dict[str, Tensor]:
    return {name: value.clone() for name, value in module.state_dict().items()}
