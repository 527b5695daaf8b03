"""A network, and a program that records its replicas after torchft's DiLoCo in torchft_reference.json.

torchft 0.2 has no build for Python 3.14, so this file does not import our package. To record again, run it on Linux in
an environment of Python 3.13 with Lightning and the requirements of the extra `torchft`.
"""

import json
import os
import tempfile
from datetime import timedelta
from importlib.metadata import version
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch import nn

RANKS, PERIOD, STEPS = 3, 4, 22
RECORD = Path(__file__).with_suffix(".json")
TIMEOUT = timedelta(seconds=60)  # not a hang guard of a test


class Network(pl.LightningModule):
    """A small network whose data has another distribution on each rank."""

    def __init__(self, optimizer=torch.optim.AdamW):
        super().__init__()
        self.layers, self.optimizer = nn.Sequential(nn.Linear(3, 8), nn.Tanh(), nn.Linear(8, 1)).double(), optimizer
        generator = torch.Generator().manual_seed(0)
        for parameter in self.parameters():  # drawn in float64, so that no processor's rounding shows in the record
            nn.init.uniform_(parameter, -0.5, 0.5, generator)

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


def with_torchft(rank, rendezvous):
    """Train with torchft's own manager, lighthouse and process group, and record the replicas."""
    import torchft.manager
    from torchft._torchft import LighthouseServer, ManagerServer
    from torchft.checkpointing.pg_transport import PGTransport
    from torchft.local_sgd import DiLoCo

    dist.init_process_group("gloo", rendezvous, TIMEOUT, RANKS, rank)
    host = "127.0.0.1"
    # the manager has no argument for this, and would listen on all interfaces
    torchft.manager.ManagerServer = lambda **options: ManagerServer(**options | {"bind": f"{host}:0"})
    lighthouse = LighthouseServer(f"{host}:0", RANKS) if rank == 0 else None
    dist.broadcast_object_list(port := [lighthouse and lighthouse.address().rpartition(":")[2]], weights_only=True)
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
    replicas = [None] * RANKS
    dist.all_gather_object(replicas, {name: tensor.tolist() for name, tensor in state.items()}, weights_only=True)
    manager.shutdown()
    if rank == 0:
        record = {"torchft": version("torchft"), "torch": version("torch"), "replicas": replicas}
        RECORD.write_text(json.dumps(record) + "\n")


if __name__ == "__main__":
    os.environ.update(GLOO_SOCKET_IFNAME="lo", TORCHFT_USE_OTEL="false")
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(with_torchft, (f"file://{folder}/store",), RANKS)
