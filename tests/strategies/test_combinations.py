"""Options that work alone, used together."""

import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.forked_ranks import run_processes
from helpers.schemes import strategy_of
from helpers.waiting import until
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip.coordination.collectives import gathered_tensors
from lightning_gossip.trainer.epochs.modes import LAST_BATCHES

pytestmark = pytest.mark.forks


class Uneven(Linear):
    """The first replica has 13 batches, and hears during its eighth that the second has finished its 7."""

    has_own_data = True

    def train_dataloader(self):
        return DataLoader(regression(4 * (13 if self.global_rank < self.trainer.world_size // 2 else 7)), 4)

    def on_train_batch_start(self, batch, index):
        barriers = self.trainer.strategy.running.membership.actions.pending_barriers
        if index == 7 and self.global_rank == 0:
            until(lambda: barriers.is_awaited(LAST_BATCHES))
        if self.global_rank == 1:  # the news is late
            barriers.is_awaited = lambda reason: False

    def on_validation_end(self):
        recorded(self).setdefault("validated", []).append(self.current_epoch)


def fit_uneven(folder, scheme, size=1, **flags):
    strategy = strategy_of(scheme, epoch_ends="first", **({"replica_size": size} if size > 1 else {}))
    flags |= {"use_distributed_sampler": False, "num_sanity_val_steps": 0, "max_epochs": 3}
    ranks = fit(folder, Uneven(), strategy, devices=2 * size, val=DataLoader(regression(8), 4), **flags)
    return [rank.get("validated") for rank in ranks]


@pytest.mark.cases("elastic")
@pytest.mark.parametrize("scheme", ["elastic", "local sgd", "downpour"])
def test_an_epoch_that_the_first_rank_ends_is_validated(tmp_path, scheme):
    assert fit_uneven(tmp_path, scheme) == [[0, 1, 2]] * 2


def test_the_ranks_of_a_replica_end_the_epoch_after_the_same_batch(tmp_path):
    assert fit_uneven(tmp_path, "diloco", size=2, val_check_interval=6) == [[0, 1, 2]] * 4


class InFloat32(Linear):
    def __init__(self):
        super().__init__()
        self.layer = nn.Sequential(nn.Linear(3, 64), nn.Tanh(), nn.Linear(64, 1))

    def training_step(self, batch, index):
        return super().training_step([tensor.float() for tensor in batch], index)


@pytest.mark.cases("50")
@pytest.mark.parametrize(
    ("period", "step"), [(50, 10), (200, 10), (50, 0)], ids=["50", "200", "before the first update"]
)
def test_a_healed_rank_has_gradients_again_in_fp16(tmp_path, period, step):
    def note(trainer, module, optimizer):
        weight = module.layer[0].weight
        recorded(module).setdefault("gradients", []).append(float(weight.grad.norm()))
        if (trainer.global_rank, trainer.global_step) == (1, step):
            weight.data[0, 0] = torch.nan

    strategy = strategy_of("local sgd", period=period, nonfinite="heal")
    plugins = [MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))]
    callbacks = [LambdaCallback(on_before_optimizer_step=note)]
    _, healed = fit(
        tmp_path,
        InFloat32(),
        strategy,
        plugins=plugins,
        callbacks=callbacks,
        max_steps=period + 20,
        train=DataLoader(regression(2000), 4),
    )
    assert any(0 < norm < torch.inf for norm in healed["gradients"][-5:])


@pytest.mark.long
def test_a_large_metric_state_is_not_copied_for_every_rank(tmp_path):
    def body(rank):
        swap, sizes = dist.all_to_all_single, []
        dist.all_to_all_single = lambda out, *args, **kwargs: sizes.append(out.nbytes) or swap(out, *args, **kwargs)
        states = gathered_tensors(torch.full((2**20 - rank,), float(rank)))
        return max(sizes) < 2**20, [(len(state), state.unique().item()) for state in states]

    assert run_processes(tmp_path, 9, body) == [(True, [(2**20 - rank, rank) for rank in range(9)])] * 9
