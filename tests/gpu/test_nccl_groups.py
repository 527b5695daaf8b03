"""Groups with NCCL get the GPU of their rank, and connect only when they are used."""

import atexit
import os
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from gpu_fits import Network, loader, started
from helpers.on_device import Accelerator, device, needs_mock_gpu, on_device
from helpers.schemes import strategy_of
from helpers.waiting import TIMEOUT
from lightning.pytorch.plugins.environments import LightningEnvironment

from benchmarks.shared.mock_gpu import nccl
from benchmarks.shared.trainer import make_trainer
from lightning_gossip import Gossip
from lightning_gossip.membership import replica_group
from lightning_gossip.trainer.launch import connecting

# -- torch's own backend, which needs no GPU until it connects or is destroyed -----------------------------------------

needs_nccl = pytest.mark.skipif(not dist.is_nccl_available(), reason="needs a torch with NCCL")


def as_under_the_launcher():
    """Let a replica use NCCL although the default group has gloo alone."""
    replica_group.forwarding = SimpleNamespace(own_address=lambda: "127.0.0.1", may_use_nccl=lambda size: True)


def connect_on(gpus, **options):
    """Create the default group as `Trainer(devices=gpus)` does, on a node that seems to have eight GPUs."""
    torch.cuda.device_count = torch.accelerator.device_count = lambda: 8
    environment = LightningEnvironment()
    devices = [torch.device("cuda", index) for index in gpus]
    strategy = strategy_of("elastic", parallel_devices=devices, cluster_environment=environment, **options)
    connecting.connect_ranks(strategy)
    atexit.unregister(connecting._destroy_default_group)  # without a driver, that would abort the process
    return strategy


def state_of(group):
    """Return the index of the GPU that torch has chosen for a group, and whether NCCL has connected."""
    backend = group._get_backend(torch.device("cuda"))
    return group.bound_device_id.index, backend.supports_splitting  # a lazy group can be split once it has connected


@pytest.mark.forks
@needs_nccl
def test_torch_binds_the_default_group_to_the_trainers_devices(tmp_path):
    def body():
        strategy = connect_on([2, 3])
        strategy.barrier()
        dist.group.WORLD._get_sequence_number_for_group()  # as the check for collectives in a step does
        with dist._coalescing_manager(device=strategy.root_device):  # as the abort at exit does
            pass
        return state_of(dist.group.WORLD)

    assert started(tmp_path, 2, body) == [(2, False), (3, False)]


@pytest.mark.forks
@needs_nccl
@pytest.mark.parametrize("launcher", [False, True])
def test_torch_binds_the_groups_of_replicas_to_the_trainers_devices(tmp_path, launcher):
    def body():
        strategy = connect_on([7, 6, 5, 4], process_group_backend="gloo" if launcher else None)
        if launcher:
            as_under_the_launcher()
        mesh = replica_group.create_group(2, TIMEOUT, strategy.root_device).mesh
        found = [state_of(mesh[name].get_group()) for name in (["member"] if launcher else mesh.mesh_dim_names)]
        strategy.barrier()
        return set(found)

    assert started(tmp_path, 4, body) == [{(index, False)} for index in (7, 6, 5, 4)]


# -- whole runs on the mock GPU ----------------------------------------------------------------------------------------


def connected(folder, ranks, train):
    """Return the groups that each rank connects in `train`."""

    def body():
        train()
        return sorted(nccl.used)

    return on_device(lambda: started(folder, ranks, body))


def fit_and_save(folder, devices, scheme, **options):
    strategy = strategy_of(scheme, start_method="popen", **options)
    trainer = make_trainer(
        accelerator=Accelerator(), strategy=strategy, devices=devices, max_epochs=1, use_distributed_sampler=True
    )
    trainer.fit(Network(), loader(32), loader(16))
    trainer.save_checkpoint(folder / "final.ckpt")
    trainer.strategy.barrier()


@pytest.mark.device
@needs_mock_gpu
@pytest.mark.cases("elastic")
@pytest.mark.parametrize("scheme", ["elastic", "asynchronous", "downpour"])
def test_by_default_nccl_never_connects(tmp_path, scheme):
    assert connected(tmp_path, 2, lambda: fit_and_save(tmp_path, 2, scheme)) == [[], []]


@pytest.mark.device
@pytest.mark.long
@needs_mock_gpu
def test_nccl_connects_only_within_a_replica(tmp_path):
    found = connected(tmp_path, 4, lambda: fit_and_save(tmp_path, 4, "diloco, unrounded", replica_size=2))
    assert found == [[(0, 1)]] * 2 + [[(2, 3)]] * 2


@pytest.mark.device
@pytest.mark.long
@needs_mock_gpu
def test_under_the_launcher_a_loop_gives_its_replica_the_modules_device(tmp_path):
    def train():
        dist.init_process_group("gloo", rank=int(os.environ["LOCAL_RANK"]), world_size=4)
        as_under_the_launcher()
        with Gossip(torch.nn.Linear(3, 1).to(device()), replica_size=2) as replicas:
            dist.all_reduce(torch.ones(1, device=device()), group=replicas.replica_group)

    assert connected(tmp_path, 4, train) == [[(0, 1)]] * 2 + [[(2, 3)]] * 2


@pytest.mark.device
@pytest.mark.long
@needs_mock_gpu
def test_gossip_over_nccl_has_its_device_although_the_script_has_made_a_group_of_gloo(tmp_path):
    def train():
        dist.init_process_group("gloo", rank=int(os.environ["LOCAL_RANK"]), world_size=2)
        fit_and_save(tmp_path, 2, "elastic", process_group_backend="nccl")

    assert connected(tmp_path, 2, train) == [[(0, 1)]] * 2
