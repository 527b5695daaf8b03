"""What is usual on a GPU: a gradient scaler, a host that runs ahead, and a default device."""

import time
from functools import partial

import pytest
import torch
from gpu_fits import Network, started, states, train
from helpers.forked_fit import Linear, recorded
from helpers.on_device import REAL, Accelerator, busy, device, fill_the_device, needs_mock_gpu, needs_nccl, on_device
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.plugins import MixedPrecision
from torch.utils.data import DataLoader

from benchmarks.shared import mock_gpu
from benchmarks.shared.trainer import make_trainer
from lightning_gossip.exchange.run import Run
from lightning_gossip.rules.sync_interval import LEAST_STEPS
from lightning_gossip.trainer import speedup
from lightning_gossip.transport.gpu import Stopwatch

pytestmark = pytest.mark.device


class Overflows(Network):
    """The gradients of rank 1 overflow in the first two steps, so that its scaler skips these updates."""

    def training_step(self, batch, batch_idx):
        skips = self.global_rank == 1 and self.trainer.strategy.step <= 2
        return super().training_step([part.float() for part in batch], batch_idx) * (1e38 if skips else 1e-6)


@pytest.mark.long
@pytest.mark.parametrize("backend", [None, pytest.param("nccl", marks=needs_nccl())])
def test_updates_that_a_gradient_scaler_skips_are_no_state_from_data(tmp_path, backend, monkeypatch):
    restart = Run.restart_from_first

    def noted(run, why):
        recorded(run.replica.module)["restarted"] = why
        restart(run, why)

    def with_scaler():
        kind = "cuda" if REAL else mock_gpu.NAME
        plugin = MixedPrecision("16-mixed", kind, torch.amp.GradScaler(kind))
        strategy = strategy_of("elastic", process_group_backend=backend)
        return train(tmp_path, strategy, Overflows().float(), plugins=[plugin], val=None, max_epochs=1)

    monkeypatch.setattr(Run, "restart_from_first", noted)
    assert [rank.get("restarted") for rank in on_device(with_scaler)] == [None, None]


@needs_mock_gpu
def test_a_stopwatch_leaves_out_the_work_that_was_queued():
    def measure():
        runtime = torch.get_device_module(device())
        began = time.monotonic()
        busy(0.5)
        watch = Stopwatch(device())
        busy(0.1)
        runtime.current_stream().synchronize()
        waited, lasted = watch.seconds(), time.monotonic() - began
        busy(1000)
        return waited, lasted, Stopwatch(device()).seconds()

    waited, lasted, not_reached = on_device(measure)
    assert 0.099 < waited <= lasted - 0.5
    assert not_reached == 0


STEP = 0.25
"""Seconds of a step on the device."""


class Queued(Linear):
    """The host can be two steps ahead of the device."""

    def training_step(self, batch, batch_idx):
        busy(STEP, kernels=500)
        return self.layer.weight.square().sum() * (1 + self.global_rank)

    def on_train_end(self):
        self.exchanges = self.trainer.strategy.exchange.stats.exchanges


@pytest.mark.long
@needs_mock_gpu
@pytest.mark.parametrize("name", ["elastic", "local sgd", "local sgd, auto"])
def test_steps_in_the_queue_do_not_count_as_exchange(tmp_path, monkeypatch, name):
    def body():
        module, strategy, metrics = Queued(), strategy_of(name, start_method="popen"), {}
        monkeypatch.setattr(speedup, "summary", lambda found: str(metrics.update(found)))
        options = {"devices": 1, "num_nodes": 2, "max_epochs": 1, "use_distributed_sampler": True}
        make_trainer(accelerator=Accelerator(), strategy=strategy, **options).fit(module, DataLoader(torch.zeros(60)))
        return metrics, module.exchanges

    for metrics, exchanges in on_device(lambda: started(tmp_path, 2, body, "NODE_RANK")):
        # a busy machine lengthens the steps, and so raises the reported gain: only the lower bound always holds
        true = metrics["samples_per_second"] * STEP
        print(f"{name}: reported {metrics['speedup']:.2f}, true {true:.2f}")
        assert metrics["speedup"] > 0.9 * true
        assert exchanges


@pytest.mark.long
@needs_mock_gpu
@pytest.mark.parametrize("is_full", [True, False])
def test_steps_in_the_queue_do_not_put_off_rounds_by_the_clock(tmp_path, is_full):
    """Rounds become rare if they seem to take long. On a full GPU, the first one waits for a step of 5 s."""

    def end_of_batch(trainer, module, *_):
        busy(5 if trainer.global_step == LEAST_STEPS else 0)
        recorded(module)["own"] = max(recorded(module).get("own", 0), trainer.strategy.exchange._timer.own)

    def run():
        if is_full:
            fill_the_device()
        options = {"callbacks": [LambdaCallback(on_train_batch_end=end_of_batch)], "val": None, "max_epochs": 1}
        return train(tmp_path, strategy_of("local sgd, auto", load_balancing=False), Linear(), 160, **options)

    own = max(rank["own"] for rank in on_device(run))
    assert own < 4
    assert own > 0 or not is_full, "with room, the training thread need not wait for the GPU at all"


@pytest.mark.long
@needs_mock_gpu
@pytest.mark.parametrize("name", ["elastic, 4 bits", "pull, links", "outer step", "diloco", "downpour"])
def test_a_training_works_with_the_device_as_default(tmp_path, name):
    def with_default():
        # torch's own sampler cannot shuffle then
        once = partial(train, tmp_path, module=Network(), rows=24, use_distributed_sampler=False)
        with device():
            once(strategy_of(name), max_epochs=1)
            return once(strategy_of(name), ckpt_path=tmp_path / "epoch=0.ckpt")

    first, second = states(on_device(with_default))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
