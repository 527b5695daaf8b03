"""`replicas_per_node` starts that many ranks on whatever devices the Trainer has."""

import ast
import logging
import os
import signal
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, regression
from helpers.forked_ranks import fork, set_launch_variables
from helpers.own_nodes import logs_of, run_nodes
from helpers.ports import free_port
from helpers.schemes import strategy_of
from helpers.waiting import LOST_AFTER
from lightning.fabric.accelerators import cuda as fabric_cuda
from lightning.fabric.plugins.environments import LightningEnvironment
from lightning.pytorch import Trainer
from lightning.pytorch.accelerators import MPSAccelerator, cuda
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.trainer.connectors import accelerator_connector
from torch.utils.data import DataLoader

from benchmarks.shared.trainer import make_trainer
from lightning_gossip import ElasticGossipStrategy, LocalSGDStrategy
from lightning_gossip.exchange import host_memory
from lightning_gossip.host import forwarding
from lightning_gossip.trainer.devices import assign_devices, describe_devices, shares_gpu

ROOT = Path(__file__).parents[2]
KINDS = ["elastic", "pull", "local sgd", "diloco", "downpour"]
BESIDE_GLOO = "cpu:gloo,cuda:nccl"
CPU = torch.device("cpu")


def gpus(*indices):
    return [torch.device("cuda", index) for index in indices]


DEVICES_BY_GPUS = [
    (0, [CPU] * 4),
    (1, gpus(0, 0, 0, 0)),
    (2, gpus(0, 1, 0, 1)),
    (3, gpus(0, 1, 2, 0)),
    (8, gpus(0, 1, 2, 3)),
]


@pytest.fixture
def with_gpus(monkeypatch):
    """Return a function that sets the number of GPUs that Lightning finds."""

    def fake(count):
        for module in (cuda, fabric_cuda):
            monkeypatch.setattr(module, "num_cuda_devices", lambda: count)
        monkeypatch.setattr(MPSAccelerator, "is_available", lambda *_: False)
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
@pytest.mark.parametrize(("count", "expected"), DEVICES_BY_GPUS)
def test_ranks_take_the_gpus_that_there_are(with_gpus, kind, count, expected):
    with_gpus(count)
    trainer = Trainer(strategy=strategy_of(kind, replicas_per_node=4), logger=False)
    assert trainer.strategy.parallel_devices == expected
    assert (trainer.world_size, trainer.num_devices, trainer.strategy.options.replicas_per_node) == (4, 4, 4)
    as_without = connected(strategy_of(kind), devices=4)._get_process_group_backend() if count == 8 else "gloo"
    assert trainer.strategy._get_process_group_backend() == as_without


@pytest.mark.parametrize(("count", "expected"), DEVICES_BY_GPUS)
def test_the_readmes_first_lines_take_the_gpus_that_there_are(with_gpus, tmp_path, monkeypatch, count, expected):
    with_gpus(count)
    monkeypatch.chdir(tmp_path)
    block = (ROOT / "README.md").read_text().split("```python\n")[1].split("```")[0]
    names, found = {}, []
    for statement in ast.parse(block).body:
        exec(ast.unparse(statement), names)
        if trainer := names.pop("trainer", None):
            found.append(trainer.strategy.parallel_devices)
    assert found == [expected] * 3


def test_ranks_take_only_the_selected_gpus(with_gpus):
    with_gpus(8)
    assert connected(ElasticGossipStrategy(replicas_per_node=3), devices=[5, 2]).parallel_devices == gpus(5, 2, 5)
    given = ElasticGossipStrategy(replicas_per_node=3, parallel_devices=gpus(7, 6))
    assert connected(given).parallel_devices == gpus(7, 6, 7)


def test_without_the_argument_nothing_changes(with_gpus):
    with_gpus(2)
    strategy = connected(ElasticGossipStrategy(parallel_devices=gpus(0, 0, 1)))
    assert (strategy.parallel_devices, strategy._get_process_group_backend()) == (gpus(0, 0, 1), BESIDE_GLOO)
    assert strategy.hyperparameters["replicas_per_node"] is None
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
    with pytest.raises(ValueError, match=f"`{name}={value!r}` needs a GPU.*NCCL.*`replicas_per_node=4`.* to at most 3"):
        connected(ElasticGossipStrategy(replicas_per_node=4, **option))
    with pytest.raises(ValueError, match=r"needs a GPU for each rank.* to at most 1"):
        ElasticGossipStrategy(replicas_per_node=2, parallel_devices=gpus(1, 1), **option)
    with_gpus(8)
    strategy = connected(ElasticGossipStrategy(replicas_per_node=4, **option))
    assert strategy.parallel_devices == gpus(0, 1, 2, 3)
    assert "nccl" in strategy._get_process_group_backend()


def test_a_mac_is_told_to_take_the_cpu(monkeypatch):
    monkeypatch.setattr(MPSAccelerator, "is_available", lambda *_: True)
    with pytest.raises(ValueError, match="set `accelerator='cpu'`"):
        connected(ElasticGossipStrategy(replicas_per_node=4))
    with pytest.warns(UserWarning, match="GPU available but not used"):
        assert connected(ElasticGossipStrategy(replicas_per_node=4), accelerator="cpu").parallel_devices == [CPU] * 4


def test_lightning_cli_passes_the_argument(with_gpus, monkeypatch):
    with_gpus(2)
    monkeypatch.setattr(sys, "argv", ["train.py"])
    arguments = ["--trainer.strategy=lightning_gossip.DiLoCoStrategy", "--trainer.strategy.replicas_per_node=3"]
    cli = LightningCLI(Linear, args=arguments, run=False, seed_everything_default=False)
    assert cli.trainer.strategy.parallel_devices == gpus(0, 1, 0)


@pytest.mark.linux
@pytest.mark.parametrize("version", ["0.3.0", "0.9.0"])
def test_pickled_strategies_of_earlier_releases_have_a_rank_for_each_device(with_gpus, version):
    with_gpus(2)
    file = ROOT / "tests" / "compatibility" / "stored" / f"strategies_{version}.ckpt"
    for strategy in torch.load(file, weights_only=False)["hyper_parameters"]["strategies"]:
        assert (connected(strategy).parallel_devices, strategy.options.replicas_per_node) == (gpus(0, 1), None)


# -- launchers that start the ranks themselves -------------------------------------------------------------------------

TORCHRUN = {"TORCHELASTIC_RUN_ID": "run", "RANK": 0, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 3}
ONE_NODE = TORCHRUN | {"GROUP_WORLD_SIZE": 1, "WORLD_SIZE": 3}
TWO_NODES = TORCHRUN | {"GROUP_WORLD_SIZE": 2, "WORLD_SIZE": 6}
SRUN = {"SLURM_NTASKS": 3, "SLURM_NTASKS_PER_NODE": 3, "SLURM_PROCID": 0, "SLURM_LOCALID": 0, "SLURM_NODEID": 0}


def started_with(monkeypatch, variables, own_launcher=False):
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(forwarding, "own_address", lambda: "127.0.0.2" if own_launcher else None)


@pytest.mark.parametrize(
    ("variables", "own_launcher", "advice"),
    [
        (ONE_NODE, False, r"does not match the world size \(3\)"),
        (TWO_NODES, False, "Set `replicas_per_node=3, num_nodes=2`"),
        (TWO_NODES, True, "Pass `--nproc-per-node 2` to the launcher, or set `replicas_per_node=3`"),
        pytest.param(SRUN, False, "Set `replicas_per_node=3`", marks=pytest.mark.linux),
    ],
    ids=["torchrun", "torchrun on two nodes", "lightning-gossip run", "srun"],
)
def test_another_number_of_started_ranks_is_blamed_on_the_argument(monkeypatch, variables, own_launcher, advice):
    started_with(monkeypatch, variables, own_launcher)
    strategy = ElasticGossipStrategy(replicas_per_node=2)
    trainer = make_trainer(strategy=strategy, num_nodes=variables.get("GROUP_WORLD_SIZE", 1), max_epochs=1)
    with pytest.raises(ValueError, match=f"`replicas_per_node=2`.*{advice}") as raised:
        trainer.fit(Linear(), DataLoader(regression()))
    assert "devices" not in str(raised.value)


ONE_TASK = {"SLURM_NTASKS": 1, "SLURM_PROCID": 0, "SLURM_LOCALID": 0, "SLURM_NODEID": 0}


@pytest.mark.linux
@pytest.mark.parametrize("variables", [{}, {"SLURM_NTASKS_PER_NODE": 1}], ids=["ntasks", "ntasks per node"])
@pytest.mark.parametrize("options", [{}, {"start_method": "fork"}, {"min_replicas": 1}], ids=str)
def test_one_slurm_task_cannot_train_several_replicas(monkeypatch, variables, options):
    monkeypatch.setattr(os, "environ", dict(os.environ))  # Lightning adds the address and the port
    started_with(monkeypatch, ONE_TASK | variables)
    trainer = make_trainer(strategy=ElasticGossipStrategy(replicas_per_node=4, **options), max_epochs=1)
    with pytest.raises(ValueError, match=r"SLURM_NTASKS is 1.*srun --ntasks-per-node=4.*unset SLURM_NTASKS"):
        trainer.fit(Linear(), DataLoader(regression()))


@pytest.mark.forks
@pytest.mark.parametrize(("replicas", "devices"), [(1, 1), (None, 2)], ids=["one replica", "devices, as with DDP"])
def test_one_slurm_task_trains_one_rank(tmp_path, replicas, devices):
    def become(_):
        set_launch_variables(**ONE_TASK, MASTER_PORT=free_port())
        train(tmp_path, ElasticGossipStrategy(replicas_per_node=replicas), devices, ranks=1)

    assert fork(become, 1) == [0]


@pytest.mark.forks
@pytest.mark.parametrize("way", ["interactive mode", "Lightning's environment"])
def test_replicas_start_within_one_slurm_task(tmp_path, monkeypatch, way):
    monkeypatch.setattr(os, "environ", dict(os.environ))
    started_with(monkeypatch, ONE_TASK | {"SLURM_JOB_NAME": "interactive" if way == "interactive mode" else "job"})
    plugins = [] if way == "interactive mode" else [LightningEnvironment()]
    strategy = ElasticGossipStrategy(replicas_per_node=2, start_method="fork")
    trainer = make_trainer(strategy=strategy, max_epochs=1, callbacks=[Recorder(tmp_path)], plugins=plugins)
    trainer.fit(Linear(), DataLoader(regression(), 4))
    assert len(list(tmp_path.glob("rank_*.pt"))) == 2


@pytest.mark.linux
def test_one_slurm_task_may_join_a_run_with_several_replicas_per_node(monkeypatch):
    started_with(monkeypatch, ONE_TASK | {"LIGHTNING_GOSSIP_RUN": 4711, "RANK": 1, "WORLD_SIZE": 4})
    strategy = connected(ElasticGossipStrategy(replicas_per_node=4, min_replicas=1), accelerator="cpu")
    strategy.cluster_environment.validate_settings(4, 1)
    assert (strategy.global_rank, strategy.world_size) == (1, 4)


def test_fewer_ranks_from_our_launcher_get_a_warning_that_names_the_argument(monkeypatch, caplog):
    started_with(monkeypatch, TWO_NODES, own_launcher=True)
    connected(ElasticGossipStrategy(replicas_per_node=4), accelerator="cpu").cluster_environment.validate_settings(4, 2)
    assert "Only 3 of 4 ranks are used" in caplog.text
    assert "Pass `--nproc-per-node 4` to the launcher, or set `replicas_per_node=3`" in caplog.text


@pytest.mark.parametrize("replicas", [2, 4])
def test_a_later_trainer_cannot_change_the_ranks_that_popen_has_started(monkeypatch, replicas):
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 3)
    trainer = make_trainer(strategy=ElasticGossipStrategy(replicas_per_node=replicas), max_epochs=1)
    with pytest.raises(ValueError, match=f"`replicas_per_node={replicas}`.*runs on 3.*spawn"):
        trainer.fit(Linear(), DataLoader(regression()))


def test_ray_keeps_the_choice_of_devices(monkeypatch):
    environment = type("RayLightningEnvironment", (LightningEnvironment,), {})
    monkeypatch.setitem(sys.modules, "ray.train.lightning", SimpleNamespace(RayLightningEnvironment=environment))
    with pytest.raises(ValueError, match=r"`replicas_per_node` must be None under Ray Train, got 2.*ScalingConfig"):
        connected(ElasticGossipStrategy(replicas_per_node=2), accelerator="cpu", plugins=[environment()])


def test_the_check_of_host_memory_counts_the_tasks_of_srun(monkeypatch, caplog):
    monkeypatch.delenv("LOCAL_RANK", raising=False)
    started_with(monkeypatch, SRUN | {"SLURM_STEP_NUM_TASKS": 3, "SLURM_STEP_TASKS_PER_NODE": 3})
    monkeypatch.setattr(host_memory, "available_bytes", lambda: 0)
    replica = SimpleNamespace(parameters=lambda: dict(Linear().named_parameters()), device=CPU, orthogonalize=False)
    host_memory.check_host_memory(ElasticGossipStrategy().scheme, replica, SimpleNamespace(nodes=1, world_size=3))
    assert "its 3 rank(s) need" in caplog.text


# -- training ----------------------------------------------------------------------------------------------------------


def train(folder, strategy, devices, ranks=4, module=None, data=None, callbacks=(), max_epochs=2):
    folder.mkdir(exist_ok=True)
    torch.manual_seed(0)
    options = {"max_epochs": max_epochs, "callbacks": [*callbacks, Replicas(folder)], "use_distributed_sampler": True}
    trainer = make_trainer(strategy=strategy, devices=devices, **options)
    trainer.fit(module or Linear(), data or DataLoader(regression(96), 4, shuffle=True), DataLoader(regression(16), 4))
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
    period = 5  # the last step has no round, so the replicas differ
    found = train(tmp_path, strategy_of(kind, period=period, replicas_per_node=4), devices=1)
    expected = train(tmp_path / "four", strategy_of(kind, period=period), devices=4)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert not torch.equal(found[0]["replica"], found[1]["replica"])


class WithSGD(Linear):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.03, momentum=0.5)


@pytest.mark.forks
def test_downpour_reaches_the_loss_of_four_devices(tmp_path):
    for name, devices, option in (("shared", 1, {"replicas_per_node": 4}), ("own", 4, {})):
        strategy = strategy_of(
            "downpour, every step", reduction="mean", max_staleness=4, load_balancing=False, **option
        )
        data = DataLoader(regression(4 * 4 * 72), 4)
        ranks = train(tmp_path / name, strategy, devices, module=WithSGD(), data=data, max_epochs=1)
        assert ranks[0]["metrics"]["val_loss"] < 0.01, name  # it begins above 10


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.parametrize(("devices", "option"), [(8, {}), (1, {"replica_size": 2}), (1, {"min_replicas": 2})], ids=str)
def test_other_layouts_end_with_the_bits_of_four_devices(tmp_path, devices, option):
    found = train(tmp_path, strategy_of("local sgd", replicas_per_node=4, **option), devices)
    expected = train(tmp_path / "four", strategy_of("local sgd", **option), devices=4)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.forks
def test_a_notebook_trains_and_reports_devices_and_memory_once(tmp_path, monkeypatch):
    monkeypatch.setattr(accelerator_connector, "_IS_INTERACTIVE", True)
    monkeypatch.setattr(host_memory, "available_bytes", lambda: 0)
    handler = logging.FileHandler(tmp_path / "log.txt")
    for name in ("lightning.pytorch", "lightning_gossip"):
        monkeypatch.setattr(logging.getLogger(name), "handlers", [handler])
    monkeypatch.setattr(logging.getLogger("lightning.pytorch"), "level", logging.INFO)
    train(tmp_path, ElasticGossipStrategy(replicas_per_node=3, start_method="fork"), 1, ranks=3)
    handler.close()
    logged = (tmp_path / "log.txt").read_text()
    assert logged.count("replicas_per_node=3: ranks 0, 1, 2 on cpu") == 1
    assert "its 3 rank(s) need" in logged


@pytest.mark.forks
@pytest.mark.cases("None")
@pytest.mark.parametrize("min_replicas", [None, 2])
def test_nodes_with_different_numbers_of_replicas_fit_twice_and_evaluate(tmp_path, monkeypatch, min_replicas):
    monkeypatch.setattr(host_memory, "available_bytes", lambda: 0)

    def body(rank):
        logging.getLogger("lightning.pytorch").handlers = logging.getLogger("lightning_gossip").handlers
        logging.getLogger("lightning.pytorch").setLevel(logging.INFO)
        strategy = LocalSGDStrategy(period=2, min_replicas=min_replicas, replicas_per_node=1 if rank == 0 else 2)
        trainer = make_trainer(strategy=strategy, num_nodes=2, max_epochs=1, use_distributed_sampler=True)
        module, data = Linear(), DataLoader(regression(), 4)
        trainer.fit(module, data)
        [first] = trainer.validate(module, data, verbose=False)
        trainer.fit_loop.max_epochs = 2
        trainer.fit(module, data)
        [second] = trainer.validate(module, data, verbose=False)
        trainer.test(module, data, verbose=False)
        assert second["val_loss"] < first["val_loss"]
        return module.state_dict(), trainer.global_step, trainer.num_devices

    results = run_nodes(tmp_path, "abb", body)
    logs = [logs_of(tmp_path, rank) for rank in range(3)]
    assert None not in results, logs
    torch.testing.assert_close(results, [(results[0][0], 8, here) for here in (1, 2, 2)], rtol=0, atol=0)
    told = [[line for line in log.splitlines() if "replicas_per_node" in line] for log in logs]
    assert told == [["replicas_per_node=1: rank 0 on cpu"], ["replicas_per_node=2: ranks 1, 2 on cpu"], []]
    assert "its 1 rank(s) need" in logs[0]
    assert "its 2 rank(s) need" in logs[1]


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.faults
def test_replicas_on_one_device_survive_the_loss_of_one(tmp_path):
    def die(trainer, *_):
        if trainer.global_rank == 2 and trainer.global_step == 3:
            os.kill(os.getpid(), signal.SIGKILL)

    strategy = strategy_of("elastic", replicas_per_node=3, min_replicas=2, lost_after=LOST_AFTER)
    first, second = train(tmp_path, strategy, 1, ranks=2, callbacks=[LambdaCallback(on_train_batch_start=die)])
    torch.testing.assert_close(first["state"], second["state"], rtol=0, atol=0)
    assert first["step"] >= 16
