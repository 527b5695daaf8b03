"""Optimizers and layers that need all ranks: each error names the reason and a remedy that helps."""

import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import Linear, fit
from helpers.forked_ranks import run_processes
from helpers.schemes import BY_STEPS, strategy_of
from torch import nn
from torch.distributed.optim import ZeroRedundancyOptimizer

from lightning_gossip import DiLoCo, Gossip, LocalSGD, LocalSGDStrategy

pytestmark = pytest.mark.forks


class Sharded(Linear):
    def configure_optimizers(self):
        return ZeroRedundancyOptimizer(self.parameters(), torch.optim.SGD, lr=0.1)


class Synchronized(Linear):
    def __init__(self):
        super().__init__()
        self.norm = nn.SyncBatchNorm(3)


REASONS = {
    Sharded: "ZeroRedundancyOptimizer needs averaged gradients",
    Synchronized: "The SyncBatchNorm 'norm' runs a collective of several replicas",
}


@pytest.mark.cases("elastic, period-Sharded", "outer step-Sharded")
@pytest.mark.parametrize("module", list(REASONS))
@pytest.mark.parametrize("scheme", BY_STEPS)
def test_parts_that_span_replicas_are_refused(tmp_path, scheme, module):
    with pytest.raises(Exception, match=REASONS[module]):
        fit(tmp_path, module(), strategy_of(scheme, load_balancing=False), max_epochs=1)


@pytest.mark.cases("DiLoCo-Sharded")
@pytest.mark.parametrize("module", list(REASONS))
@pytest.mark.parametrize("kind", [Gossip, LocalSGD, DiLoCo])
def test_parts_that_span_replicas_are_refused_in_a_loop(tmp_path, kind, module):
    def body(rank):
        model = module()
        with kind(model) as replicas, replicas.step():
            model.configure_optimizers().step()

    for error in run_processes(tmp_path, 2, body, expect_errors=True):
        assert REASONS[module] in str(error)


@pytest.mark.long
def test_parts_within_a_replica_train_as_under_ddp(tmp_path):
    """The gradients do not depend on the weights, so the mean of the replicas is the model of DDP."""

    class Within(Linear):
        def training_step(self, batch, batch_idx):
            return self.layer(batch[0]).mean()

        def configure_optimizers(self):
            group, _ = dist.new_subgroups(2)
            return ZeroRedundancyOptimizer(self.layer.parameters(), torch.optim.SGD, group, lr=0.1)

    def train(strategy):
        torch.manual_seed(0)
        module = Within()
        return fit(tmp_path, module, strategy, devices=4, max_epochs=2)[0]["state"]

    torch.testing.assert_close(
        train(LocalSGDStrategy(period=2, replica_size=2, start_method="fork")), train("ddp_fork")
    )


@pytest.mark.long
def test_a_synchronized_layer_in_evaluation_mode_is_accepted(tmp_path):
    module = Synchronized()
    module.norm.eval()
    assert fit(tmp_path, module, LocalSGDStrategy(period=2, start_method="fork"), max_epochs=1)[0]["step"] == 6
