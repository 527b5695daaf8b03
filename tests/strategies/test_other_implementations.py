"""By default, real ranks compute what DDP, torch's model averager and torchft compute."""

import importlib.util

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import fit
from helpers.forked_ranks import run_processes
from helpers.waiting import TIMEOUT
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.utils.data import DataLoader

from lightning_gossip import (
    DiLoCoStrategy,
    ElasticGossipStrategy,
    GossipMonitor,
    LocalSGDStrategy,
    RankTensorBoardLogger,
)

pytestmark = pytest.mark.forks

RANKS, PERIOD, STEPS = 3, 4, 22
REPLICAS = {"evaluate": "replica", "start_method": "fork"}


class Parabola(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(()))

    def training_step(self, batch):
        return 1.5 * (self.weight - self.global_rank) ** 2

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.5)


class Network(pl.LightningModule):
    """A small network whose data has another distribution on each rank."""

    def __init__(self, optimizer=torch.optim.AdamW):
        super().__init__()
        torch.manual_seed(0)
        self.layers, self.optimizer = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1)).double(), optimizer

    def loss(self, rank, step):
        x = rank + torch.randn(5, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(100 * rank + step))
        return (self.layers(x) - x.sum(1, keepdim=True).sin()).square().mean()

    def training_step(self, batch, batch_idx):
        self.log("loss", loss := self.loss(self.global_rank, batch_idx))
        return loss

    def configure_optimizers(self):
        return self.optimizer(self.parameters(), lr=0.05)

    def train_plainly(self, rank, optimizer, after_step=lambda: None):
        for step in range(STEPS):
            optimizer.zero_grad()
            self.loss(rank, step).backward()
            optimizer.step()
            after_step()
        return self.state_dict()


def replicas_after_fit(folder, module, strategy, ranks=RANKS, steps=STEPS):
    callbacks = [] if type(strategy) is DDPStrategy else [GossipMonitor(1)]
    options = {"logger": RankTensorBoardLogger(folder), "log_every_n_steps": 1, "callbacks": callbacks, "max_epochs": 1}
    seen = fit(folder, module, strategy, devices=ranks, train=DataLoader(range(ranks * steps)), **options)
    return [rank["state"] for rank in seen]


@pytest.mark.cases("LocalSGDStrategy")
@pytest.mark.parametrize("kind", [LocalSGDStrategy, ElasticGossipStrategy])
def test_replicas_converge_at_a_learning_rate_that_suits_ddp(tmp_path, kind):
    replicas = replicas_after_fit(tmp_path, Parabola(), kind(period=1, **REPLICAS), ranks=2, steps=40)
    assert [float(replica["weight"]) for replica in replicas] == pytest.approx([0.5, 0.5])


@pytest.mark.long
def test_local_sgd_in_every_step_equals_ddp(tmp_path):
    expected = replicas_after_fit(tmp_path, Network(torch.optim.SGD), DDPStrategy(start_method="fork"))
    found = replicas_after_fit(tmp_path, Network(torch.optim.SGD), LocalSGDStrategy(period=1, **REPLICAS))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


@pytest.mark.long
def test_local_sgd_equals_torchs_periodic_model_averager(tmp_path):
    def with_torch(rank):
        # it counts steps from 0, and first averages at the end of the warm-up
        module, averager = Network(), PeriodicModelAverager(PERIOD, warmup_steps=PERIOD - 1)
        optimizer = module.configure_optimizers()
        return module.train_plainly(rank, optimizer, lambda: averager.average_parameters(module.parameters()))

    expected = run_processes(tmp_path, RANKS, with_torch)
    found = replicas_after_fit(tmp_path, Network(), LocalSGDStrategy(PERIOD, **REPLICAS))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)


def with_torchft(rank):
    """Train with torchft's own manager, lighthouse and process group; called in a forked rank."""
    import torchft.manager
    from torchft._torchft import LighthouseServer, ManagerServer
    from torchft.checkpointing.pg_transport import PGTransport
    from torchft.local_sgd import DiLoCo

    host = "127.0.0.1"
    # the manager has no argument for this, and would listen on all interfaces
    torchft.manager.ManagerServer = lambda **options: ManagerServer(**options | {"bind": f"{host}:0"})
    lighthouse = LighthouseServer(f"{host}:0", RANKS) if rank == 0 else None
    dist.broadcast_object_list(port := [lighthouse and lighthouse.address().rpartition(":")[2]])
    store, group = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False), torchft.ProcessGroupGloo(TIMEOUT)
    manager = torchft.Manager(
        group,
        load_state_dict=None,
        state_dict=None,
        min_replica_size=RANKS,
        use_async_quorum=False,
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        lighthouse_addr=f"http://{host}:{port[0]}",
        replica_id=f"replica_{rank}",
        hostname=host,
        checkpoint_transport=PGTransport(group, TIMEOUT, torch.device("cpu")),
        init_sync=False,
    )
    module = Network()
    inner, outer = module.configure_optimizers(), torch.optim.SGD(module.parameters(), 0.7, 0.9, nesterov=True)
    with DiLoCo(manager, [module], inner, outer, sync_every=PERIOD):
        state = module.train_plainly(rank, inner)
    assert manager.current_step() == STEPS // PERIOD
    dist.barrier()
    manager.shutdown()
    return state


@pytest.mark.long
def test_diloco_equals_torchft(tmp_path, monkeypatch):
    assert importlib.util.find_spec("torchft"), "run `make test-long`, or install the extra `torchft`"
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("TORCHFT_USE_OTEL", "false")
    expected = run_processes(tmp_path, RANKS, with_torchft)
    found = replicas_after_fit(
        tmp_path, Network(), DiLoCoStrategy(PERIOD, outer_momentum=0.9, wire_dtype=None, outer_warmup=0, **REPLICAS)
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-12)
