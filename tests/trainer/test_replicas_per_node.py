"""`replicas_per_node` starts that many ranks on whatever devices the Trainer has."""

from __future__ import annotations

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.schemes import strategy_of
from lightning.fabric.accelerators import cuda as fabric_cuda
from lightning.pytorch import Trainer
from lightning.pytorch.accelerators import cuda
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.trainer.devices import assign_devices, describe_devices, shares_gpu

KINDS = ["elastic", "pull", "local sgd", "diloco", "downpour"]
BESIDE_GLOO = "cpu:gloo,cuda:nccl"
CPU = torch.device("cpu")


def gpus(*indices):
    return [torch.device("cuda", index) for index in indices]


@pytest.fixture
def with_gpus(monkeypatch):
    """Return a function that sets the number of GPUs that Lightning finds."""

    def fake(count):
        for module in (cuda, fabric_cuda):
            monkeypatch.setattr(module, "num_cuda_devices", lambda: count)
        monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)

    return fake


def connected(strategy, **options):
    return Trainer(strategy=strategy, logger=False, **options).strategy


# -- devices and backends ----------------------------------------------------------------------------------------------


def test_devices_are_assigned_round_robin():
    devices = assign_devices(gpus(3, 1), 3)
    assert devices == gpus(3, 1, 3)
    assert describe_devices(devices, first_rank=4) == "ranks 4, 6 on cuda:3; rank 5 on cuda:1"
    assert [shares_gpu(each) for each in (devices, gpus(3, 1), [CPU] * 2)] == [True, False, False]
    with pytest.raises(ValueError, match=r"`devices` must contain at least one device, got \[\]"):
        assign_devices([], 2)
    with pytest.raises(ValueError, match="`ranks` must be an integer of at least 1, got 0"):
        assign_devices(devices, 0)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("value", [0, -1, 2.0, True, "4", "auto"])
def test_the_number_must_be_a_positive_integer(kind, value):
    with pytest.raises(ValueError, match=f"`replicas_per_node` must be an integer of at least 1, got {value!r}"):
        strategy_of(kind, replicas_per_node=value)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("count", "expected"),
    [(0, [CPU] * 4), (1, gpus(0, 0, 0, 0)), (2, gpus(0, 1, 0, 1)), (3, gpus(0, 1, 2, 0)), (8, gpus(0, 1, 2, 3))],
)
def test_ranks_take_the_gpus_that_there_are(with_gpus, kind, count, expected):
    with_gpus(count)
    trainer = Trainer(strategy=strategy_of(kind, replicas_per_node=4), logger=False)
    assert trainer.strategy.parallel_devices == expected
    assert (trainer.world_size, trainer.num_devices, trainer.strategy.replicas_per_node) == (4, 4, 4)
    as_without = connected(strategy_of(kind), devices=4)._get_process_group_backend() if count == 8 else "gloo"
    assert trainer.strategy._get_process_group_backend() == as_without


def test_ranks_take_only_the_selected_gpus(with_gpus):
    with_gpus(8)
    assert connected(ElasticGossipStrategy(replicas_per_node=3), devices=[5, 2]).parallel_devices == gpus(5, 2, 5)
    given = ElasticGossipStrategy(replicas_per_node=3, parallel_devices=gpus(7, 6))
    assert connected(given).parallel_devices == gpus(7, 6, 7)


def test_without_the_argument_nothing_changes(with_gpus):
    with_gpus(2)
    strategy = connected(ElasticGossipStrategy(parallel_devices=gpus(0, 0, 1)))
    assert (strategy.parallel_devices, strategy._get_process_group_backend()) == (gpus(0, 0, 1), BESIDE_GLOO)
    assert "replicas_per_node" not in strategy.hyperparameters
    assert ElasticGossipStrategy(replicas_per_node=2).hyperparameters["replicas_per_node"] == 2


def test_nodes_with_different_numbers_of_gpus_choose_the_same_backend(with_gpus):
    def backend(count, **options):
        with_gpus(count)
        return connected(
            ElasticGossipStrategy(replicas_per_node=2, **options), num_nodes=2
        )._get_process_group_backend()

    assert backend(1) == backend(2) == "gloo"
    assert backend(2, replica_size=2) == BESIDE_GLOO


@pytest.mark.parametrize("option", [{"process_group_backend": "nccl"}, {"replica_size": 2}, {"replica_size": "node"}])
def test_what_needs_nccl_needs_a_gpu_for_each_rank(with_gpus, option):
    [(name, value)] = option.items()
    with_gpus(3)
    with pytest.raises(ValueError, match=f"`{name}={value!r}` uses NCCL.*`replicas_per_node=4`.* to at most 3"):
        connected(ElasticGossipStrategy(replicas_per_node=4, **option))
    with pytest.raises(ValueError, match=r"needs a GPU for each rank.* to at most 1"):
        ElasticGossipStrategy(replicas_per_node=2, parallel_devices=gpus(1, 1), **option)
    with_gpus(8)
    strategy = connected(ElasticGossipStrategy(replicas_per_node=4, **option))
    assert strategy.parallel_devices == gpus(0, 1, 2, 3)
    assert "nccl" in strategy._get_process_group_backend()


# -- training ----------------------------------------------------------------------------------------------------------


def train(folder, strategy, devices, ranks=4, module=None, **options):
    folder.mkdir(exist_ok=True)
    data = {"train": DataLoader(regression(96), 4, shuffle=True), "val": DataLoader(regression(16), 4)}
    torch.manual_seed(0)
    fit(folder, module or Linear(), strategy, devices=devices, **{"max_epochs": 2} | data | options)
    assert len(list(folder.glob("rank_*.pt"))) == ranks
    return [torch.load(folder / f"rank_{rank}.pt") for rank in range(ranks)]


class Replicas(Recorder):
    """Also records the replica before the consensus model replaces it."""

    def on_train_batch_end(self, trainer, module, *_):
        self.seen["replica"] = module.layer.weight.detach().clone()


@pytest.mark.forks
@pytest.mark.cases("elastic", "local sgd")
@pytest.mark.parametrize("kind", ["elastic", "push", "local sgd", "diloco"])
def test_four_replicas_on_one_device_end_with_the_bits_of_four_devices(tmp_path, kind):
    found = train(tmp_path, strategy_of(kind, replicas_per_node=4), devices=1, recorder=Replicas(tmp_path))
    expected = train(tmp_path / "four", strategy_of(kind), devices=4, recorder=Replicas(tmp_path / "four"))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert not torch.equal(found[0]["replica"], found[1]["replica"])


class WithSGD(Linear):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.03, momentum=0.5)


@pytest.mark.forks
def test_downpour_reaches_the_loss_of_four_devices(tmp_path):
    for name, devices, option in (("shared", 1, {"replicas_per_node": 4}), ("own", 4, {})):
        strategy = strategy_of("downpour, every step", reduction="mean", max_staleness=4, dealt=False, **option)
        ranks = train(tmp_path / name, strategy, devices, module=WithSGD(), max_epochs=12)
        assert ranks[0]["metrics"]["val_loss"] < 0.01, name  # it begins above 10
