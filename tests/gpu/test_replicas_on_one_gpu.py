"""Four ranks share one GPU with `replicas_per_node`. The mock GPU fails a test in which they race."""

import pytest
import torch
import torch.distributed as dist
from gpu_fits import Counts, Network, states, train
from helpers.on_device import LIKE_THE_CPU, needs_mock_gpu, on_device
from helpers.schemes import strategy_of
from torchmetrics import CatMetric, MeanMetric

from benchmarks.shared.mock_gpu import nccl

pytestmark = pytest.mark.device

RANKS = 4
# A check for NaN waits for the GPU, which could hide a race. Old versions cannot leave it out.


class WithMetrics(Network):
    """Its metrics gather tensors of the device: a sum, and a list."""

    def __init__(self):
        super().__init__()
        self.mean, self.ranks = MeanMetric(nan_strategy="disable"), CatMetric(nan_strategy="disable")

    def validation_step(self, batch, index):
        super().validation_step(batch, index)
        rank = torch.tensor(float(self.global_rank), device=self.device)
        self.mean.update(rank)
        self.ranks.update(rank)
        self.log("mean_rank", self.mean)

    def on_validation_epoch_end(self):
        self.log("sum_of_ranks", self.ranks.compute().sum(), sync_dist=True)
        self.ranks.reset()


class Placed(Counts):
    def on_train_end(self, trainer, module):
        self.seen |= {"device": str(module.device), "backend": dist.get_backend(), "groups": sorted(nccl.used)}


def trained(folder, name, devices=1, replicas_per_node=RANKS, **options):
    folder.mkdir(exist_ok=True)
    fixed_shards = {"reduction": "mean", "load_balancing": False} if name == "downpour" else {}
    strategy = strategy_of(name, replicas_per_node=replicas_per_node, **fixed_shards)
    train(folder, strategy, WithMetrics(), devices=devices, recorder=Placed(folder), **options)
    return [torch.load(folder / f"rank_{rank}.pt", "cpu", weights_only=False) for rank in range(RANKS)]


@pytest.mark.cases("elastic")
@pytest.mark.parametrize("name", ["elastic", "pull", "local sgd", "diloco", "downpour"])
def test_they_validate_save_and_resume_without_nccl(tmp_path, name):
    def body():
        whole = trained(tmp_path / "whole", name)
        return whole, trained(tmp_path / "resumed", name, ckpt_path=tmp_path / "whole" / "epoch=0.ckpt")

    whole, resumed = on_device(body)
    [device] = {rank["device"] for rank in whole + resumed}
    assert device != "cpu"
    for rank in whole + resumed:
        assert (rank["backend"], rank["nccl"], rank["groups"]) == ("gloo", 0, [])
        assert (rank["metrics"]["mean_rank"], rank["metrics"]["sum_of_ranks"]) == (1.5, 6)
    assert [rank["batches"] for rank in whole + resumed] == [6] * RANKS + [3] * RANKS
    expected = resumed[0] if name == "downpour" else whole[0]  # the order of its pushes varies
    torch.testing.assert_close(states(resumed), [expected["state"]] * RANKS, rtol=0, atol=0)


@pytest.mark.long
@needs_mock_gpu
def test_the_same_metrics_use_nccl_if_each_rank_has_a_gpu(tmp_path):
    ranks = on_device(lambda: trained(tmp_path, "elastic", devices=RANKS, replicas_per_node=None, max_epochs=1))
    assert all(rank["nccl"] > 0 for rank in ranks)


@pytest.mark.long
@pytest.mark.parametrize(("saves", "resumes"), [("one", "own"), ("own", "one"), ("one", "cpu"), ("cpu", "one")])
def test_a_checkpoint_resumes_with_another_number_of_gpus(tmp_path, saves, resumes):
    machines = {"one": {}, "own": {"devices": RANKS, "replicas_per_node": None}, "cpu": {"accelerator": "cpu"}}

    def body():
        whole = trained(tmp_path / "whole", "diloco, unrounded", **machines[saves])
        path = tmp_path / "whole" / "epoch=0.ckpt"
        return whole, trained(tmp_path / "resumed", "diloco, unrounded", ckpt_path=path, **machines[resumes])

    whole, resumed = on_device(body)
    torch.testing.assert_close(states(resumed), states(whole), **LIKE_THE_CPU)
