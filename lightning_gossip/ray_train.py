"""The strategies under Ray Train; the only module that imports Ray. Tested with Ray 2.61.

``min_replicas`` rests on what Ray has built for torchft, and may change: replica groups, and the reset of its barrier.
"""

import math
import os
import threading
import uuid
from datetime import timedelta
from typing import Any, override

import ray
from ray.train.backend import Backend
from ray.train.lightning import RayDDPStrategy, RayTrainReportCallback
from ray.train.torch import TorchConfig, get_device
from ray.train.v2._internal.execution.context import get_train_context

from lightning_gossip.coordination.store import identity, server


def place_on_ray(strategy: Any) -> None:
    """Give a strategy the device and the nodes that Ray has chosen, and let ``prepare_trainer`` accept it."""
    context = ray.train.get_context()
    RayDDPStrategy.register(type(strategy))
    strategy.parallel_devices = [get_device()] * context.get_local_world_size()  # Lightning indexes by the local rank
    strategy.num_nodes = math.ceil(context.get_world_size() / context.get_local_world_size())
    if server.is_held():  # in a replica group of its own, each worker would count as node 0
        strategy.cluster_environment.node_rank = strategy.cluster_environment.global_rank


class _Replicas(Backend):
    """Holds the run's store in Ray's controller, which outlives the workers, and creates no process group."""

    has_replica_groups = True  # Ray then replaces only the worker that has failed

    def on_start(self, worker_group: Any, backend_config: Any) -> None:
        if hasattr(worker_group, "get_replica_groups"):  # all workers start, not a replacement: a new run
            self._store = server.listen(ray.util.get_node_ip_address(), 0, timedelta(seconds=backend_config.timeout_s))
            self._name = uuid.uuid4().hex
        found = {"MASTER_ADDR": self._store.host, "MASTER_PORT": str(self._store.port), "LOCAL_RANK": "0"}
        found |= {server.VARIABLE: "True", identity.RUN: self._name}
        worker_group.execute(lambda: os.environ.update(found))


class RayReplicaConfig(TorchConfig):
    """The ``torch_config`` of a ``TorchTrainer`` whose strategy has ``min_replicas``."""

    backend_cls = _Replicas


class RayReportCallback(RayTrainReportCallback):
    """Ray's report callback, with its arguments, for ``min_replicas``: it leaves out reports while a rank is missing.

    Ray's report waits for all workers, while a new worker waits for a donor that trains.
    """

    @override
    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        strategy = trainer.strategy
        done = threading.Event()
        coordinator = strategy.coordinator
        barrier = get_train_context().get_synchronization_actor()
        lost = coordinator.lost

        def release_after_loss() -> None:  # Ray does it only once, perhaps before this rank has begun to wait
            while not done.wait(0.2):
                if coordinator.lost > lost:
                    barrier.reset.remote()

        strategy.barrier()  # all ranks then have the same members
        if len(strategy.members) == strategy.world_size:
            threading.Thread(target=release_after_loss, daemon=True).start()
            try:
                super().on_train_epoch_end(trainer, pl_module)
            finally:
                done.set()
