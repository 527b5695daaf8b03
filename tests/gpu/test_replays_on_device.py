"""Trainings on the device equal a replay in one process, also in mixed precision and compiled, and resume exactly."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from gpu_replay import Batches, Regression, Replicas, flat
from helpers.forked_fit import Recorder, fit
from helpers.on_device import REAL, Accelerator, device, on_device
from helpers.scaled_optimizers import RisingAdamW
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, IterableDataset

from benchmarks.shared.trainer import plain_diloco
from lightning_gossip import ElasticGossipStrategy, GossipStrategy, LocalSGDStrategy

pytestmark = [pytest.mark.device, pytest.mark.long]

sgd = partial(torch.optim.SGD, lr=0.05, momentum=0.9, nesterov=True)
adamw = partial(torch.optim.AdamW, lr=0.01, weight_decay=0.1)

REPLICA = {"evaluate": "replica", "start_method": "fork"}
elastic, gossip = partial(ElasticGossipStrategy, **REPLICA), partial(GossipStrategy, peers="uniform", **REPLICA)
local_sgd, diloco = partial(LocalSGDStrategy, period=4, **REPLICA), partial(plain_diloco, period=4, **REPLICA)
outer = partial(elastic, period=4, outer_lr=0.7, outer_momentum=0.9)

CASES = {  # with `alpha` or the variant for the replay, and the optimizer
    "matching": (elastic, 0.5, adamw),
    "overlap": (partial(elastic, overlap=True), 0.5, adamw),
    "links": (partial(elastic, shared_memory=False), 0.5, sgd),
    "uniform": (partial(elastic, alpha=0.3, probability=0.5, peers="uniform"), 0.3, sgd),
    "delay": (partial(elastic, period=4, delay=3), 0.5, adamw),
    "16 bits": (partial(elastic, wire_dtype=torch.bfloat16), 0.5, sgd),
    "pull": (gossip, "pull", sgd),
    "push": (partial(gossip, variant="push"), "push", adamw),
    "local sgd": (local_sgd, 0.0, sgd),
    "local sgd, fragments": (partial(local_sgd, delay=3, fragments=4), 0.0, adamw),
    "diloco": (diloco, 0.0, adamw),
    "diloco, delay": (partial(diloco, delay=3), 0.0, sgd),
    "diloco, fragments, 16 bits": (partial(diloco, delay=3, fragments=4, wire_dtype=torch.bfloat16), 0.0, adamw),
    "outer step": (outer, 0.5, adamw),
    "outer step, uniform, delay": (partial(outer, alpha=0.3, peers="uniform", delay=3), 0.3, sgd),
    "outer step, 16 bits": (partial(outer, wire_dtype=torch.bfloat16), 0.5, adamw),
}


class OwnBatches(IterableDataset):
    def __init__(self, dtype):
        self.dtype = dtype

    def __iter__(self):
        return iter(Batches(dist.get_rank(), self.dtype))


class Flat(Recorder):
    def on_train_end(self, trainer, module):
        self.seen["flat"] = flat(module).cpu()


def train(folder, module, strategy, ranks=2, **options):
    data = DataLoader(OwnBatches(next(module.parameters()).dtype), batch_size=None)
    options = {"accelerator": Accelerator(), "max_epochs": 1, "recorder": Flat(folder), **options}
    return [rank["flat"] for rank in fit(folder, module, strategy, devices=ranks, train=data, **options)]


def assert_equal(found, expected, error):
    for own, replayed in zip(found, expected, strict=True):
        assert (own - replayed).abs().max() <= error * replayed.abs().max()


@pytest.mark.parametrize("ranks", [2, 4])
@pytest.mark.parametrize("case", CASES)
def test_a_training_equals_its_replay(tmp_path, case, ranks):
    make, alpha, optimizer = CASES[case]
    scale = 1 if case.startswith(("diloco", "outer step")) else ranks**0.5
    replayed = partial(RisingAdamW, **adamw.keywords, scale=scale) if optimizer is adamw else optimizer

    def both():
        found = train(tmp_path, Regression(torch.float64, optimizer), make(), ranks)
        return found, Replicas(device(), torch.float64, replayed).train(ranks, make(), alpha)

    assert_equal(*on_device(both), 1e-12)


@pytest.mark.skipif(not REAL, reason="the mock GPU has neither autocast nor a compiler")
@pytest.mark.parametrize("how", ["bf16-mixed", "compiled"])
def test_mixed_precision_and_a_compiled_module_equal_the_replay(tmp_path, how):
    def both():
        module, is_mixed = Regression(torch.float32, sgd), how == "bf16-mixed"
        if not is_mixed:
            module.network.compile()
        found = train(tmp_path, module, elastic(), precision=how if is_mixed else "32-true")
        return found, Replicas(device(), torch.float32, sgd, torch.bfloat16 if is_mixed else None).train(
            2, elastic(), 0.5
        )

    assert_equal(*on_device(both), 1e-4)


IN_FLIGHT = {
    "gossip": partial(elastic, period=4, delay=3),
    "outer step": partial(outer, delay=3),
    "diloco, fragments": partial(diloco, period=8, delay=5, fragments=4),
    "diloco, 16 bits": partial(diloco, period=8, delay=5, wire_dtype=torch.bfloat16),
}


@pytest.mark.parametrize("case", IN_FLIGHT)
def test_a_resume_with_dropout_and_an_exchange_in_flight_is_exact(tmp_path, case):
    def once(path):
        saves = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, enable_version_counter=False)
        options = {"max_epochs": 2, "enable_checkpointing": True, "callbacks": [saves], "ckpt_path": path}
        return train(tmp_path, Regression(torch.float32, adamw, dropout=0.2), IN_FLIGHT[case](), **options)

    assert_equal(*on_device(lambda: (once(None), once(tmp_path / "epoch=0.ckpt"))), 0)
