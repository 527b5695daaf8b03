"""Parameters that lie in the same memory are exchanged once, like one that two layers share."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.schemes import strategy_of
from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy

pytestmark = pytest.mark.forks


View = Callable[[Tensor], Tensor]
VIEWS: dict[str, View] = {
    "all": lambda weight: weight,
    "rows": lambda weight: weight[1:3],
    "columns": lambda weight: weight[:, 1:],
    "transpose": lambda weight: weight.t(),
}


class Network(Linear):
    """Uses its weight a second time, through a view of it."""

    def __init__(self, view: View) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.linspace(-1, 1, 12, dtype=torch.float64).view(4, 3))
        self.view = view

    def second(self) -> Tensor:
        return self.view(self.weight)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = batch
        predicted = (x @ self.weight.t()).sum(1) + self.second().mean()
        return nn.functional.mse_loss(predicted, y) + 0.1 * (self.second() - 1).square().sum()

    def configure_optimizers(self) -> Any:
        # linear in the gradient: two updates with the parts of a gradient are one with the whole
        return torch.optim.SGD(self.parameters(), lr=0.01, momentum=0.5)


class Aliased(Network):
    """The view is a parameter of its own, and comes first or second."""

    def __init__(self, view: View, first: bool = False) -> None:
        super().__init__(view)
        weight = self.weight
        if first:
            del self.weight
        self.alias = nn.Parameter(torch.zeros_like(view(weight)))
        self.alias.data = view(weight.data)
        self.weight = weight

    def second(self) -> Tensor:
        return self.alias


@pytest.mark.long
@pytest.mark.parametrize(
    ("strategy", "view", "first"),
    [
        ("elastic", "all", False),
        ("elastic", "rows", True),
        ("elastic", "columns", False),
        ("elastic", "transpose", True),
        ("outer step", "transpose", False),
        ("local sgd", "columns", True),
        ("downpour, every step", "all", False),
    ],
)
def test_two_parameters_in_one_memory_train_like_one(tmp_path: Path, strategy: str, view: str, first: bool) -> None:
    """Downpour is asynchronous, so only the optimum that both reach is equal. Small batches would scatter around it."""
    epochs, tolerance, train = 2, 1e-9, None
    if strategy == "downpour, every step":
        epochs, tolerance, train = 30, 0.01, DataLoader([regression().tensors] * 12, batch_size=None)
    val = DataLoader(regression(), 8)
    options = {"max_epochs": epochs, "check_val_every_n_epoch": epochs // 2, "train": train, "val": val}
    expected, actual = (
        fit(tmp_path, module, strategy_of(strategy), **options)
        for module in (Network(VIEWS[view]), Aliased(VIEWS[view], first))
    )
    for one, other in zip(expected, actual, strict=True):
        torch.testing.assert_close(other["state"]["weight"], one["state"]["weight"], rtol=0, atol=tolerance)
        assert torch.equal(VIEWS[view](other["state"]["weight"]), other["state"]["alias"])


def test_a_buffer_in_the_memory_of_a_parameter_follows_it(tmp_path: Path) -> None:
    class Watched(Linear):
        def __init__(self) -> None:
            super().__init__()
            self.register_buffer("watched", self.layer.weight.data[:, :2])

        def on_train_batch_end(self, *_: Any) -> None:
            recorded(self)["before"] = self.layer.weight.detach().clone()

        def validation_step(self, batch: Any, batch_idx: int) -> None:
            recorded(self)["validated"] = self.layer.weight.detach().clone()

        def on_validation_model_train(self) -> None:
            super().on_validation_model_train()
            recorded(self)["after"] = self.layer.weight.detach().clone()

    strategy = ElasticGossipStrategy(period=10**6, start_method="fork")
    ranks = fit(tmp_path, Watched(), strategy, max_epochs=1, val=DataLoader(regression(), 8), num_sanity_val_steps=0)
    replicas = torch.stack([rank["before"] for rank in ranks])
    assert not torch.equal(*replicas)
    for rank in ranks:
        assert torch.equal(rank["after"], rank["before"])
        torch.testing.assert_close(rank["validated"], replicas.mean(0))


def test_a_weight_that_is_tied_on_one_rank_only_is_an_error(tmp_path: Path) -> None:
    class Half(Aliased):
        def setup(self, stage: str) -> None:
            if self.global_rank == 1:
                self.alias.data = self.alias.data.clone()

    message = r"'alias' is shape \(4, 3\), torch.float64, in the memory of another one, trainable on rank 0 but shape"
    with pytest.raises(Exception, match=message):
        fit(tmp_path, Half(VIEWS["all"]), strategy_of("elastic"), max_epochs=1)
