"""On one node with a GPU for each rank, gossip's snapshots take NCCL unasked, and nothing else changes."""

import pytest
import torch
import torch.distributed as dist
from gpu_fits import Counts, Network, loader, states, train
from helpers.forked_fit import fit
from helpers.on_device import Accelerator, give_each_rank_a_gpu, needs_mock_gpu, needs_nccl, on_device
from helpers.schemes import strategy_of
from torch.utils.data import IterableDataset

pytestmark = pytest.mark.device


class Transports(Counts):
    def on_train_start(self, trainer, module):
        super().on_train_start(trainer, module)
        self.seen["transport"] = type(getattr(trainer.strategy.exchange, "transport", None)).__name__


def with_own_gpus(function):
    def call():
        give_each_rank_a_gpu()
        return function()

    return on_device(call)


class Uneven(IterableDataset):
    def __iter__(self):
        return iter(loader(48 - 28 * dist.get_rank()))


class OwnCollectives(Network):
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        self.log("mean_loss", loss, sync_dist=True)
        dist.all_reduce(loss.detach().clone())
        return loss


@pytest.mark.cases("uneven-elastic")
@needs_nccl()
@pytest.mark.parametrize("name", ["elastic", "elastic, 4 bits", "outer step, delay", "push"])
@pytest.mark.parametrize("script", ["plain", "uneven", "collectives"])
def test_the_default_gives_the_results_of_gloo(tmp_path, script, name):
    def run(backend):
        strategy = strategy_of(name, process_group_backend=backend)
        if script != "uneven":
            module = OwnCollectives() if script == "collectives" else Network()
            return train(tmp_path, strategy, module, recorder=Transports(tmp_path))
        data = {"train": torch.utils.data.DataLoader(Uneven(), batch_size=None), "val": loader(8), "max_epochs": 2}
        return fit(tmp_path, Network(), strategy, accelerator=Accelerator(), recorder=Transports(tmp_path), **data)

    found, expected = with_own_gpus(lambda: run(None)), with_own_gpus(lambda: run("gloo"))
    assert [rank["transport"] for rank in (*found, *expected)] == ["NcclTransport"] * 2 + ["LinkTransport"] * 2
    assert [rank["batches"] for rank in found] == ([24, 10] if script == "uneven" else [12, 12])
    torch.testing.assert_close(states(found), states(expected), rtol=0, atol=0)


@pytest.mark.long
@needs_mock_gpu
@pytest.mark.parametrize(
    "options",
    [{"min_replicas": 1}, {"shared_memory": False}, {"asynchronous": True}, {"replicas_per_node": 2}, None],
    ids=str,
)
def test_other_runs_keep_off_nccl(tmp_path, options):
    def run():
        return train(tmp_path, strategy_of("elastic", **options or {}))

    ranks = on_device(run) if options is None else with_own_gpus(run)  # None: they share a GPU, and do not say so
    assert not any(rank["nccl"] for rank in ranks)
