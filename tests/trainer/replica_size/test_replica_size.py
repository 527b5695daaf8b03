"""Replicas that several ranks train together (`replica_size`), compared with replicas of one rank."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.forked_ranks import run_processes
from helpers.schemes import SCHEMES
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Sampler
from torchmetrics import MeanMetric

from lightning_gossip import (
    DiLoCoStrategy,
    DownpourStrategy,
    ElasticGossipStrategy,
    Gossip,
    ReplicaFabricStrategy,
)
from lightning_gossip.membership.replica_size import ranks_per_replica

pytestmark = pytest.mark.forks

ROWS, BATCH = 96, 4


class Steps(Linear):
    """Records the parameters after every step; always starts from the same ones."""

    def __init__(self) -> None:
        super().__init__()
        torch.nn.init.constant_(self.layer.weight, 0.5)
        torch.nn.init.zeros_(self.layer.bias)

    def on_train_start(self) -> None:
        self.on_train_batch_end()

    def on_train_batch_end(self, *args: Any) -> None:
        """Record the parameters, also before the first step."""
        recorded(self).setdefault("steps", []).append({name: p.detach().clone() for name, p in self.named_parameters()})


class Share(Sampler[int]):
    """Gives each rank its own list of rows."""

    def __init__(self, shares: list[list[int]]) -> None:
        self.shares = shares

    def __iter__(self) -> Iterator[int]:
        return iter(self.shares[dist.get_rank()])

    def __len__(self) -> int:
        return len(self.shares[0])


def joined(shares: list[list[int]], size: int) -> list[list[int]]:
    """Return the rows of replicas of `size` ranks each, batch by batch."""
    starts, firsts = range(0, len(shares[0]), BATCH), range(0, len(shares), size)
    return [[k for i in starts for own in shares[f : f + size] for k in own[i : i + BATCH]] for f in firsts]


@pytest.mark.cases("diloco")
@pytest.mark.parametrize(
    "scheme",
    ["elastic, period", "elastic, delay", "outer step", "pull, period", "local sgd", "diloco", "diloco, delay"],
)
def test_a_replica_of_two_ranks_equals_one_rank_with_the_joined_batches(tmp_path: Path, scheme: str) -> None:
    make = SCHEMES[scheme].strategy
    options = {"evaluate": "replica"}
    shares = [list(range(rank, ROWS, 4)) for rank in range(4)]
    trainer: dict[str, Any] = {"max_epochs": 2, "use_distributed_sampler": False}
    loader = DataLoader(regression(ROWS), BATCH, sampler=Share(shares))
    shared = fit(tmp_path, Steps(), make(replica_size=2, **options), devices=4, train=loader, **trainer)
    loader = DataLoader(regression(ROWS), 2 * BATCH, sampler=Share(joined(shares, 2)))
    single = fit(tmp_path, Steps(), make(**options), devices=2, train=loader, **trainer)
    assert len(shared[0]["steps"]) == len(single[0]["steps"]) == 1 + 2 * ROWS // 4 // BATCH
    for rank, result in enumerate(shared):
        for step, (ours, theirs) in enumerate(zip(result["steps"], single[rank // 2]["steps"], strict=True)):
            for name, value in ours.items():
                torch.testing.assert_close(value, theirs[name], rtol=0, atol=1e-12)
                assert torch.equal(value, shared[rank // 2 * 2]["steps"][step][name]), "ranks of a replica differ"
    assert not torch.equal(shared[0]["steps"][1]["layer.weight"], shared[2]["steps"][1]["layer.weight"])


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["elastic, delay", "diloco, delay"])
def test_a_resumed_training_equals_an_unbroken_one(tmp_path: Path, scheme: str, monkeypatch: Any) -> None:
    monkeypatch.setattr("lightning_gossip.checkpointing.references.SMALLEST", 16)
    make = SCHEMES[scheme].strategy
    options = {"evaluate": "replica", "replica_size": 2}
    saved = ModelCheckpoint(tmp_path, save_top_k=-1, every_n_train_steps=6)
    trainer: dict[str, Any] = {"devices": 4, "max_epochs": 4, "enable_checkpointing": True}
    unbroken = fit(tmp_path, Steps(), make(**options), callbacks=[saved], **trainer)
    [path] = tmp_path.glob("*step=6.ckpt")
    resumed = fit(tmp_path, Steps(), make(**options), ckpt_path=path, **trainer | {"enable_checkpointing": False})
    for ours, theirs in zip(resumed, unbroken, strict=True):
        assert ours["step"] == theirs["step"]
        assert all(torch.equal(value, theirs["state"][name]) for name, value in ours["state"].items())
    folder = path.with_name(path.name + ".replicas")
    files = sorted(file for file in folder.rglob("*") if file.is_file())
    states = [torch.load(file, weights_only=True)["state_dict"]["layer.weight"] for file in files]
    assert [state is None for state in states] == [False, True, False, True], "parameters are saved once a replica"


@pytest.mark.long
def test_another_layout_resumes_from_the_consensus(tmp_path: Path) -> None:
    trainer: dict[str, Any] = {"devices": 4, "max_epochs": 1}
    saved = ModelCheckpoint(tmp_path)
    shared = ElasticGossipStrategy(start_method="fork", replica_size=2)
    fit(tmp_path, Linear(), shared, callbacks=[saved], enable_checkpointing=True, **trainer)
    [path] = tmp_path.glob("*.ckpt")
    alone = ElasticGossipStrategy(start_method="fork")
    ranks = fit(tmp_path, Steps(), alone, ckpt_path=path, **trainer | {"max_epochs": 2})
    assert [rank["step"] for rank in ranks] == [6] * 4
    consensus = torch.load(path, weights_only=True)["state_dict"]["layer.weight"]
    assert all(torch.equal(rank["steps"][0]["layer.weight"], consensus) for rank in ranks)


class Validated(Linear):
    """Logs a value that depends on the replica and on the rank."""

    def __init__(self) -> None:
        super().__init__()
        self.metric = MeanMetric()

    def configure_model(self) -> None:
        mesh = self.device_mesh
        assert mesh is not None
        assert mesh.mesh_dim_names == ("replica", "member")
        assert list(mesh.get_coordinate()) == [self.global_rank // 2, self.global_rank % 2]

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("rank", float(self.global_rank), sync_dist=True)
        self.metric.update(float(self.global_rank))
        self.log("metric", self.metric)
        recorded(self).setdefault("rows", []).append(len(batch[0]))


@pytest.mark.cases("replica")
@pytest.mark.parametrize(
    ("evaluate", "means", "rows"),
    [("replica", [0.5, 0.5, 2.5, 2.5], 24), ("consensus", [1.5] * 4, 12)],
    ids=["replica", "consensus"],
)
def test_metrics_are_reduced_within_the_replica_or_over_all_ranks(
    tmp_path: Path, evaluate: Any, means: list[float], rows: int
) -> None:
    strategy = ElasticGossipStrategy(start_method="fork", replica_size=2, evaluate=evaluate)
    data = DataLoader(regression(48), 4)
    options: dict[str, Any] = {"devices": 4, "max_epochs": 1, "num_sanity_val_steps": 0}
    ranks = fit(tmp_path, Validated(), strategy, train=data, val=data, **options)
    assert [rank["metrics"]["rank"] for rank in ranks] == means
    assert [rank["metrics"]["metric"] for rank in ranks] == means
    assert [sum(rank["rows"]) for rank in ranks] == [rows] * 4


class Partly(Steps):
    """Uses one of its layers in every second batch, with manual or automatic optimization."""

    def __init__(self, manual: bool) -> None:
        super().__init__()
        self.automatic_optimization = not manual
        self.sometimes = torch.nn.Linear(3, 1, dtype=torch.float64)
        torch.nn.init.constant_(self.sometimes.weight, 0.1)
        torch.nn.init.zeros_(self.sometimes.bias)

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = super().training_step(batch, batch_idx)
        if batch_idx % 2:
            loss = loss + self.sometimes(batch[0]).square().mean()
        if self.automatic_optimization:
            return loss
        optimizer: Any = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(loss)
        optimizer.step()
        return None


@pytest.mark.cases("accumulation")
@pytest.mark.parametrize(
    ("manual", "options"),
    [(False, {}), (True, {}), (False, {"accumulate_grad_batches": 2, "gradient_clip_val": 0.1})],
    ids=["automatic", "manual", "accumulation"],
)
def test_a_replica_trains_as_with_ddp(tmp_path: Path, manual: bool, options: dict[str, Any]) -> None:
    """The replicas never exchange, so each is a training of Lightning's `ddp` on its ranks."""
    shares = [list(range(rank, ROWS, 4)) for rank in range(4)]
    trainer: dict[str, Any] = {"max_epochs": 1, "use_distributed_sampler": False, **options}
    strategy = ElasticGossipStrategy(
        probability=1e-9,
        adaptive_lr_scale=1,
        evaluate="replica",
        start_method="fork",
        replica_size=2,
        find_unused_parameters=True,
    )
    loader = DataLoader(regression(ROWS), BATCH, sampler=Share(shares))
    ours = fit(tmp_path, Partly(manual), strategy, devices=4, train=loader, **trainer)
    loader = DataLoader(regression(ROWS), BATCH, sampler=Share(shares[:2]))
    ddp = DDPStrategy(start_method="fork", find_unused_parameters=True)
    theirs = fit(tmp_path, Partly(manual), ddp, devices=2, train=loader, **trainer)
    for rank in range(2):
        for name, value in theirs[rank]["state"].items():
            torch.testing.assert_close(ours[rank]["state"][name], value, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    ("nodes", "size", "message"),
    [
        ([0] * 6, 4, "must divide the number of ranks, 6, got 4"),
        ([0, 0, 0, 0, 1, 1], "node", "got 4 on node 0 and 2 on node 1"),
        ([0, 0, 0, 0], "node", "one replica of all 4 ranks, which is plain DDP"),
        ([0, 1], 2, "one replica of all 2 ranks, which is plain DDP"),
    ],
)
def test_ranks_that_cannot_be_divided_are_refused(nodes: list[int], size: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        ranks_per_replica(size, nodes)


def test_ranks_are_divided() -> None:
    assert ranks_per_replica("node", [0, 0, 1, 1]) == 2
    assert ranks_per_replica("node", [0, 1, 2]) == 1
    assert ranks_per_replica(2, [0, 0, 0, 0]) == 2


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"replica_size": 0}, "`replica_size` must be an integer of at least 1, got 0"),
        ({"replica_size": "machine"}, "must be 'node' or a number of ranks, got 'machine'"),
        ({"replica_size": 2, "asynchronous": True}, "`replica_size` must be 1 with `asynchronous=True`"),
        ({"replica_size": "node", "load_balancing": True}, "`load_balancing=True` needs `replica_size=1`"),
    ],
)
def test_arguments_that_exclude_each_other_are_refused(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        ElasticGossipStrategy(**arguments)


@pytest.mark.parametrize(
    ("make", "arguments", "message"),
    [
        (DownpourStrategy, {"replica_size": 2}, "unexpected keyword argument 'replica_size'"),
        (
            DiLoCoStrategy,
            {"find_unused_parameters": True},
            "`find_unused_parameters`: gradients stay with each replica",
        ),
        (DiLoCoStrategy, {"replica_size": 2, "aplha": 1}, "unexpected keyword argument 'aplha'"),
        (DiLoCoStrategy, {"aplha": 1}, "unexpected keyword argument 'aplha'"),
        (DiLoCoStrategy, {"replica_size": 2, "model_averaging_period": 4}, "`model_averaging_period` is not supported"),
    ],
)
def test_unknown_arguments_are_refused(make: Any, arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(TypeError, match=message):
        make(**arguments)


@pytest.mark.long
def test_plain_and_fabric_loops_equal_the_strategys_training(tmp_path: Path) -> None:
    arguments: dict[str, Any] = {"period": 2, "delay": 1, "replica_size": 2}
    shares = [list(range(rank, ROWS, 4)) for rank in range(4)]
    loader = DataLoader(regression(ROWS), BATCH, sampler=Share(shares))
    strategy = ElasticGossipStrategy(**arguments, evaluate="replica", start_method="fork")
    expected = fit(tmp_path, Steps(), strategy, devices=4, max_epochs=1, use_distributed_sampler=False, train=loader)

    def train(model: Any, forward: Any, optimizer: Any, gossip: Gossip) -> None:
        with gossip:
            for x, y in loader:
                with gossip.step():
                    optimizer.zero_grad()
                    mse_loss(forward(x).squeeze(1), y).backward()
                    optimizer.step()

    def plain(rank: int) -> Any:
        os.environ["GROUP_RANK"] = str(rank // 2)
        model = Steps().layer
        gossip = Gossip(model, **arguments | {"replica_size": "node"})
        ddp = DistributedDataParallel(model, process_group=gossip.replica_group)
        train(model, ddp, torch.optim.AdamW(model.parameters(), lr=0.05, weight_decay=0.1), gossip)
        return model.weight.detach()

    def launched(fabric: Fabric) -> None:
        layer = Steps().layer
        model, optimizer = fabric.setup(layer, torch.optim.AdamW(layer.parameters(), lr=0.05, weight_decay=0.1))
        train(model, model, optimizer, Gossip(model, **arguments))
        torch.save(layer.weight.detach(), tmp_path / f"fabric_{fabric.global_rank}.pt")

    weights = run_processes(tmp_path, 4, plain)
    Fabric(accelerator="cpu", strategy=ReplicaFabricStrategy(replica_size=2, start_method="fork"), devices=4).launch(
        launched
    )
    for rank in range(4):
        final = expected[rank]["state"]["layer.weight"]
        torch.testing.assert_close(weights[rank], final, rtol=0, atol=1e-12)
        torch.testing.assert_close(torch.load(tmp_path / f"fabric_{rank}.pt"), final, rtol=0, atol=1e-12)
    assert not torch.equal(weights[1], weights[2])
