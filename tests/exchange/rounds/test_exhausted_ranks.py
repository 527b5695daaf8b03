"""Rounds of LocalSGD and DiLoCo after some ranks have run out of data."""

from concurrent.futures import ThreadPoolExecutor

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import fit, recorded
from helpers.logged_curves import scalars
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.distributed import HashStore

from lightning_gossip import DiLoCo, GossipMonitor, RankTensorBoardLogger

EPOCHS, LR = 3, 0.1


def replay(lengths, period, delay=0, overlap=False):
    """Return the mean weight after each epoch of LocalSGD, in which replica r descends toward r + 1."""
    weights, moves, means = torch.zeros(len(lengths), dtype=torch.float64), {}, []
    for step in range(1, EPOCHS * max(lengths) + 1):
        trains = (step - 1) % max(lengths) < torch.tensor(lengths)
        before, weights = weights, weights + trains * (torch.arange(len(lengths)) + 1 - weights) * LR
        if step % period == 0:
            sent = before if overlap or delay else weights
            moves[step + delay] = sent.mean() - sent
        weights = weights + moves.pop(step, 0)
        if step % max(lengths) == 0:
            means.append(weights.mean().item())
    return means


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, values):
        self.values = values

    def __iter__(self):
        return iter(self.values)


class OwnData(pl.LightningDataModule):
    def __init__(self, lengths, kind=list):
        super().__init__()
        self.lengths, self.kind = lengths, kind
        self.allow_zero_length_dataloader_with_multiple_devices = True

    def train_dataloader(self):
        replica = self.trainer.global_rank // self.trainer.strategy.options.replica_size
        return torch.utils.data.DataLoader(self.kind([replica + 1.0] * self.lengths[replica]))

    def val_dataloader(self):
        return [0]


class Descending(pl.LightningModule):
    def __init__(self, unfreezes_at=None):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1, dtype=torch.float64))
        self.late, self.unfreezes_at = nn.Parameter(torch.zeros(1), requires_grad=False), unfreezes_at

    def on_train_batch_start(self, *args):
        self.late.requires_grad_(self.unfreezes_at is not None and self.global_step >= self.unfreezes_at)

    def training_step(self, batch):
        return (self.weight - batch).square().sum() / 2

    def validation_step(self, batch):
        self.log("val_weight", self.weight.item(), batch_size=1, sync_dist=True)
        recorded(self)["exchanges"] = self.trainer.strategy.exchange.stats.exchanges

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR)


def train(folder, data, settings, module=None, **options):
    strategy = strategy_of("local sgd", timeout=TIMEOUT, **settings)
    options |= {"devices": len(data.lengths) * strategy.options.replica_size, "max_epochs": EPOCHS}
    return fit(folder, module or Descending(), strategy, train=data, use_distributed_sampler=False, **options)


CASES = {
    "one round per epoch": (OwnData([5, 17, 9]), {"period": 17}, {}),
    "delay": (OwnData([7, 2, 4]), {"period": 3, "delay": 2}, {}),
    "overlap": (OwnData([2, 7]), {"period": 2, "overlap": True}, {}),
    "streams": (OwnData([2, 7], Stream), {"period": 2}, {}),
    "no data": (OwnData([7, 0]), {"period": 2}, {}),
    "min_replicas": (OwnData([2, 7, 4]), {"period": 2}, {"min_replicas": 1, "lost_after": LOST_AFTER}),
    "replica_size": (OwnData([2, 7]), {"period": 3, "delay": 1}, {"replica_size": 2}),
    "many ranks": (OwnData([2, 7, 4] * 3), {"period": 3}, {}),
}


@pytest.mark.forks
@pytest.mark.cases("one round per epoch")
@pytest.mark.parametrize("case", CASES)
def test_all_rounds_take_place_and_all_ranks_log_a_validation_at_one_step(tmp_path, case):
    data, rule, further = CASES[case]
    logger = RankTensorBoardLogger(tmp_path, name="logs", version="run")
    ranks = train(tmp_path, data, rule | further, logger=logger, callbacks=[GossipMonitor()], log_every_n_steps=1)
    means, longest = replay(data.lengths, **rule), max(data.lengths)
    assert ranks[0]["exchanges"] == (EPOCHS * longest - rule.get("delay", 0)) // rule["period"]
    for rank, seen in enumerate(ranks):
        assert seen["state"]["weight"].item() == pytest.approx(means[-1], abs=1e-12)
        expected = [(longest * epoch - 1, pytest.approx(mean)) for epoch, mean in enumerate(means, start=1)]
        assert scalars(tmp_path / "logs" / "run" / f"rank_{rank}", "val_weight") == expected


@pytest.mark.forks
@pytest.mark.long
def test_validations_and_checkpoints_within_the_epoch_change_nothing(tmp_path):
    data, rule, _ = CASES["delay"]
    saves = ModelCheckpoint(tmp_path / "saves", every_n_train_steps=3)
    ranks = train(tmp_path, data, rule, val_check_interval=2, callbacks=[saves], enable_checkpointing=True)
    assert ranks[0]["state"]["weight"].item() == pytest.approx(replay(data.lengths, **rule)[-1], abs=1e-12)


@pytest.mark.forks
@pytest.mark.long
def test_rounds_are_skipped_while_a_waiting_rank_lacks_an_unfrozen_parameter(tmp_path):
    ranks = train(tmp_path, OwnData([2, 8, 6]), {"period": 2}, Descending(unfreezes_at=4))
    assert [rank["exchanges"] for rank in ranks] == [4 * EPOCHS - 2] * 3


@pytest.mark.parametrize("options", [{"delay": 3, "fragments": 2}, {"overlap": True}, {"wire_dtype": None}], ids=str)
def test_a_waiting_rank_of_a_loop_equals_one_that_takes_empty_steps(options):
    def run(rank, store, pads):
        model = nn.ModuleList(nn.ParameterList([torch.zeros(3)]) for _ in range(2))
        place = {"store": store, "rank": rank, "world_size": 3, "min_replicas": 1, "timeout": TIMEOUT}
        with DiLoCo(model, period=4, outer_warmup=0, **place, **options) as replicas:
            for meet in (replicas.wait_for_all, replicas.adopt_consensus, replicas.close):
                for step in range(9 if pads else 1 + 4 * rank):
                    with replicas.step(), torch.no_grad():
                        for weight in model.parameters():
                            weight.lerp_(torch.arange(3.0) + rank, 0.1 * (step <= 4 * rank))
                meet()
        return model.state_dict()

    with ThreadPoolExecutor(3) as pool:
        found, expected = (
            list(pool.map(run, range(3), [HashStore()] * 3, [p] * 3, timeout=LIMIT)) for p in (False, True)
        )
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
