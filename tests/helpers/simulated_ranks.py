"""Real ranks that repeat a simulation of the benchmarks, and data for a tiny task."""

import copy
from concurrent.futures import ThreadPoolExecutor

import torch
from torch.distributed import HashStore

from benchmarks.from_scratch.tasks import Labelled
from helpers.waiting import LIMIT


def points(data_dir):
    inputs = torch.randn(100, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    return (Labelled(inputs, inputs.argmax(dim=1)),) * 2


def assert_equals_real_ranks(simulation, task, loop, make_optimizer):
    """Train a thread for each node with ``loop`` and the simulation's batches. Then simulate, and compare."""
    store, nodes = HashStore(), simulation.simulator.nodes

    def train(rank):
        module = copy.deepcopy(nodes[rank].model)
        optimizer = make_optimizer(module.parameters())
        with loop(module, store=store, rank=rank, world_size=len(nodes), min_replicas=len(nodes)) as replicas:
            for step, samples in enumerate(simulation.batches[:, rank], 1):
                optimizer.param_groups[0]["lr"] = optimizer.defaults["lr"] * simulation.lr_factor(step)
                with replicas.step():
                    optimizer.zero_grad()
                    task.loss(module, *simulation.train_set.part(samples)).backward()
                    optimizer.step()
        return module.state_dict()

    with ThreadPoolExecutor(len(nodes)) as pool:
        real = list(pool.map(train, range(len(nodes)), timeout=2 * LIMIT))
    simulation.run()
    torch.testing.assert_close([node.model.state_dict() for node in nodes], real)
