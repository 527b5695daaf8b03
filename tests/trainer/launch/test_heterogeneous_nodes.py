"""Nodes with different numbers of ranks train together, and ranks with different settings say what differs."""

import os
import signal

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.forked_ranks import fork, run_processes
from helpers.ports import free_port
from helpers.threaded_ranks import Script
from lightning.fabric import Fabric
from torch.distributed.launcher.api import LaunchConfig, elastic_launch
from torch.utils.data import DataLoader

from lightning_gossip import (
    DiLoCoStrategy,
    DownpourStrategy,
    ElasticGossipStrategy,
    Gossip,
    LocalSGD,
    LocalSGDStrategy,
    ReplicaFabricStrategy,
)

pytestmark = pytest.mark.forks

QUIET = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}


def under_torchrun(counts, body):
    """Run one agent of torchrun for each node; ``body`` gets the number of ranks on its node."""
    endpoint = f"127.0.0.1:{free_port()}"

    def agent(node):
        def rank():
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            torch.set_num_threads(1)
            body(counts[node])

        static = {"rdzv_backend": "static", "rdzv_endpoint": endpoint, "rdzv_configs": {"rank": node}}
        place = {"run_id": "run", "start_method": "fork", "local_addr": "127.0.0.1", "max_restarts": 0}
        elastic_launch(LaunchConfig(len(counts), len(counts), counts[node], **static, **place), rank)()

    assert fork(agent, len(counts)) == [0] * len(counts)


def seeded():
    torch.manual_seed(0)
    return Linear()


@pytest.mark.parametrize("min_replicas", [None, pytest.param(2, marks=pytest.mark.long)])
def test_two_and_one_devices_train_as_three_replicas(tmp_path, min_replicas):
    def train(devices):
        strategy = LocalSGDStrategy(period=2, min_replicas=min_replicas)
        options = {"strategy": strategy, "max_epochs": 2, "callbacks": [Recorder(tmp_path)], **QUIET}
        pl.Trainer(accelerator="cpu", devices=devices, num_nodes=2, **options).fit(
            seeded(), DataLoader(regression(), 4)
        )

    under_torchrun((2, 1), train)
    (tmp_path / "one").mkdir()
    one = fit(tmp_path / "one", seeded(), LocalSGDStrategy(period=2, start_method="fork"), devices=3, max_epochs=2)
    for rank in range(3):
        torch.testing.assert_close(torch.load(tmp_path / f"rank_{rank}.pt")["state"], one[0]["state"], rtol=0, atol=0)


def test_fabric_divides_the_data_among_the_ranks_of_unlike_machines(tmp_path):
    def load(devices):
        fabric = Fabric(accelerator="cpu", devices=devices, num_nodes=2, strategy=ReplicaFabricStrategy())
        fabric.launch()
        loader = fabric.setup_dataloaders(DataLoader(range(6), batch_size=None))
        (tmp_path / str(fabric.global_rank)).write_text(str(list(loader)))
        fabric.barrier()

    under_torchrun((2, 1), load)
    assert [(tmp_path / str(rank)).read_text() for rank in range(3)] == ["[0, 3]", "[1, 4]", "[2, 5]"]


@pytest.mark.parametrize(("devices", "nodes"), [(1, 2), (2, 1)])
def test_too_few_devices_or_nodes_are_refused_with_the_right_numbers(monkeypatch, devices, nodes):
    place = {"TORCHELASTIC_RUN_ID": "run", "RANK": 0, "LOCAL_RANK": 0, "WORLD_SIZE": 3, "LOCAL_WORLD_SIZE": 2}
    for name, value in (place | {"GROUP_WORLD_SIZE": 2}).items():
        monkeypatch.setenv(name, str(value))
    trainer = pl.Trainer(accelerator="cpu", devices=devices, num_nodes=nodes, strategy=LocalSGDStrategy(), **QUIET)
    with pytest.raises(ValueError, match="Set `devices=2, num_nodes=2`"):
        trainer.fit(Linear(), DataLoader(regression()))


def fits(tmp_path, strategies, epochs=(1, 1)):
    def body(rank):
        os.environ.update(NODE_RANK=str(rank), LOCAL_RANK="0")
        options = {"strategy": strategies[rank](), "max_epochs": epochs[rank], **QUIET}
        pl.Trainer(accelerator="cpu", devices=1, num_nodes=2, **options).fit(Linear(), DataLoader(regression(), 4))

    return run_processes(tmp_path, 2, body, expect_errors=True)


@pytest.mark.cases("period", "replica_size", "strategy")
@pytest.mark.parametrize(
    ("other", "epochs", "message"),
    [
        (lambda: LocalSGDStrategy(period=3), 1, "`period` is 2 on rank 0 but 3 on rank 1."),
        (lambda: LocalSGDStrategy(period=2), 2, "`max_epochs` is 1 on rank 0 but 2 on rank 1."),
        (DiLoCoStrategy, 1, "`strategy` is 'LocalSGDStrategy' on rank 0 but 'DiLoCoStrategy' on rank 1."),
        (lambda: LocalSGDStrategy(period=2, replica_size=2), 1, "`replica_size` is 1 on rank 0 but 2 on rank 1."),
    ],
    ids=["period", "max_epochs", "strategy", "replica_size"],
)
def test_all_ranks_name_a_different_setting_at_the_start(tmp_path, other, epochs, message):
    for error in fits(tmp_path, (lambda: LocalSGDStrategy(period=2), other), (1, epochs)):
        assert f"The ranks have different settings: {message}" in error


@pytest.mark.parametrize(
    "strategies",
    [
        [lambda period=period: ElasticGossipStrategy(asynchronous=True, period=period) for period in (1, 2)],
        pytest.param([lambda n=n: DownpourStrategy(n_push=n) for n in (1, 2)], marks=pytest.mark.long),
    ],
)
def test_ranks_that_do_not_wait_for_each_other_may_exchange_at_different_rates(tmp_path, strategies):
    assert fits(tmp_path, strategies) == [None, None]


def test_plain_loops_compare_their_arguments_without_the_addresses_of_objects(tmp_path):
    def body(rank):
        choosers = [Script({}), Script({})]
        Gossip(Linear(), peers=choosers[rank]).close()
        LocalSGD(Linear(), period=4, wire_dtype=(None, "int4")[rank])

    for error in run_processes(tmp_path, 2, body, expect_errors=True):
        assert "different settings: `wire_dtype` is None on rank 0 but 'int4' on rank 1." in error
