"""The realistic script under a fault that a seed draws, and that its rank survives. ``--soak`` runs 200 seeds."""

import math
import os
import random
import signal
import threading
from dataclasses import dataclass, replace

import lightning.pytorch as pl
import pytest
import torch
from helpers.on_device import Accelerator, needs_mock_gpu, on_device
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.profilers import Profiler
from realistic import HELD_OUT, Classifier, Script, dataset, held_out

from benchmarks.shared.mock_gpu import tracer
from lightning_gossip import GossipMonitor, RankTensorBoardLogger

pytestmark = [pytest.mark.forks, pytest.mark.faults]

SCHEMES = [
    *("elastic, delay", "pull, period", "push", "outer step", "asynchronous"),
    *("local sgd", "local sgd, auto", "diloco, delay", "diloco, auto", "downpour"),
]
ONCE = ["setup", "on_fit_start", "on_train_start", "on_train_end"]
IN_AN_EPOCH = """
    on_train_epoch_start on_train_batch_start on_before_backward on_before_optimizer_step on_train_batch_end
    on_validation_start on_validation_batch_start on_validation_epoch_end on_validation_end on_train_epoch_end
    on_save_checkpoint
""".split()
EPOCHS = 4

CAUSES = {
    "nan": "not finite",
    "always_nan": "not finite",
    "overflow": None,
    "hang": "has made no progress",
    "dead_device": "the device has failed",
    "out_of_memory": "out of memory",
    "exception": "the loss has spiked",
    "full_disk": "No space left",
    "sigterm": "SIGTERM",
}
"""What every rank must report if the run stops; None if it must not stop."""


@dataclass(frozen=True, kw_only=True)
class Case:
    scheme: str
    fault: str | None
    rank: int
    hook: str
    epoch: int
    disks: str
    elastic: bool
    averages: bool

    @property
    def dies(self):
        """Whether SIGTERM comes before Lightning handles it, so that the rank cannot tell the others the cause."""
        return self.fault == "sigterm" and self.hook in ("setup", "on_fit_start") and not self.elastic


def draw(seed):
    rng = random.Random(seed)
    scheme, fault = SCHEMES[seed % len(SCHEMES)], list(CAUSES)[seed % len(CAUSES)]  # 90 seeds have all pairs
    # these faults show in the next step or checkpoint
    once = ONCE[:-1] if fault in ("nan", "always_nan", "overflow", "full_disk") else ONCE
    return Case(
        scheme=scheme,
        fault=fault,
        rank=rng.choice([0, 0, 1, 2]),
        hook=rng.choice(once + 2 * IN_AN_EPOCH),
        epoch=rng.randrange(EPOCHS - 1),
        disks=rng.choice(["aaa", "abc"]),
        elastic=rng.random() < 0.5,
        averages=rng.random() < 0.3,
    )


def raising(error):
    def fail(*_):
        raise error

    return fail


class Faulty(Profiler):
    """Starts a fault in a hook."""

    def __init__(self, case, module, mark):
        super().__init__()
        self.case, self.module, self.mark, self.before_batch = case, module, mark, None

    def start(self, action_name):
        case, hook = self.case, action_name.removeprefix("[LightningModule]Classifier.")
        if hook == case.hook and (hook in ONCE or self.module.current_epoch >= case.epoch) and not self.mark.exists():
            self.mark.touch()
            getattr(self, case.fault)()
        if hook == "on_train_batch_start" and self.before_batch:
            action, self.before_batch = self.before_batch, None
            action()

    def stop(self, action_name):
        pass

    def nan(self, once=True):
        def spoil(net, inputs):
            handles.pop().remove()
            if not once:
                self.always_nan()
            return inputs[0] * math.nan

        handles = []
        self.before_batch = lambda: handles.append(self.module.net.register_forward_pre_hook(spoil))

    def always_nan(self):
        self.nan(once=False)

    def overflow(self):
        """Leave what an fp16 overflow leaves if GradScaler skips the step."""
        self.before_batch = lambda: self.module.net[1].running_var.fill_(math.nan)

    def hang(self):
        # The limit drops only now, so that no step of a busy machine exceeds it.
        self.module.trainer.strategy.running.membership._watchdog._limit = 0.5
        threading.Event().wait(LIMIT)

    def dead_device(self):
        tracer.launch = tracer.transfer = raising(torch.AcceleratorError("the device has failed"))
        tracer.launch()

    def out_of_memory(self):
        raise torch.OutOfMemoryError("out of memory")

    def exception(self):
        raise ValueError("the loss has spiked")

    def full_disk(self):
        os.fsync = raising(OSError(28, "No space left on device"))

    def sigterm(self):
        os.kill(os.getpid(), signal.SIGTERM)


def run(folder, case, mark=None):
    """Fit from the last checkpoint, if there is one; return each rank's held-out loss, or None if it has stopped."""
    needs_device = case.fault == "dead_device"

    def body(rank):
        pl.seed_everything(0, verbose=False)
        model = Classifier()
        options = {"min_replicas": 2, "lost_after": LOST_AFTER} if case.elastic else {}
        callbacks = [
            ModelCheckpoint("saved", monitor="val_loss", save_last=True),
            EarlyStopping("val_loss", patience=9),
        ]
        trainer = pl.Trainer(
            accelerator=Accelerator() if needs_device else "cpu",
            devices=case.disks.count("a"),
            num_nodes=len(set(case.disks)),
            strategy=strategy_of(
                case.scheme,
                start_method="popen",
                timeout=TIMEOUT,
                progress_timeout=TIMEOUT,
                **options,
            ),
            logger=[CSVLogger(".", "csv"), RankTensorBoardLogger(".", "tensorboard")],
            callbacks=[*callbacks, GossipMonitor(), *[EMAWeightAveraging(decay=0.5)] * case.averages],
            profiler=Faulty(case, model, mark) if case.fault and rank == case.rank else None,
            max_epochs=EPOCHS,
            log_every_n_steps=2,
            enable_model_summary=False,
        )
        trainer.fit(model, Script(size=144).loader(), held_out(), ckpt_path="last")
        features, labels, _ = dataset(HELD_OUT).tensors
        return torch.nn.functional.cross_entropy(model.cpu().eval().net(features), labels).item()

    folder.mkdir(exist_ok=True)
    losses = (
        on_device(lambda: run_nodes(folder, case.disks, body)) if needs_device else run_nodes(folder, case.disks, body)
    )
    print(case, losses, *(f"--- rank {rank}\n{logs_of(folder, rank)}" for rank in range(3)), sep="\n")
    for file in folder.rglob("saved/*.ckpt"):
        assert all(value.isfinite().all() for value in torch.load(file, "cpu")["state_dict"].values()), file
    return losses


FAULT_FREE = {}


def seeds():
    for seed in range(209):
        marks = [pytest.mark.device, needs_mock_gpu] if draw(seed).fault == "dead_device" else []
        yield pytest.param(seed, marks=[*marks, pytest.mark.soak if seed < 200 else pytest.mark.long])


@pytest.mark.parametrize("seed", list(seeds()))
def test_a_run_ends_with_a_good_model_or_stops_with_the_cause_and_resumes(tmp_path, seed, record_property):
    case, folder = draw(seed), tmp_path / "run"
    without_fault = replace(case, fault=None)
    losses = run(folder, case, tmp_path / "fault")
    assert (tmp_path / "fault").exists()
    healthy = {rank: loss for rank, loss in enumerate(losses) if rank != case.rank}
    if has_stopped := None in healthy.values():
        assert not case.elastic, "two healthy ranks are enough"
        cause = f"rank {case.rank}, whose process is gone" if case.dies else CAUSES[case.fault]
        assert cause is not None
        assert all(cause in logs_of(folder, rank) for rank, loss in healthy.items() if loss is None)
        losses = run(folder, without_fault)
        assert None not in losses
    if (key := (case.scheme, case.averages)) not in FAULT_FREE:
        FAULT_FREE[key] = run(tmp_path / "fault-free", without_fault)[0]
    excess = [loss - FAULT_FREE[key] for loss in losses if loss is not None]
    record_property("result", (has_stopped, max(excess)))
    assert all(each < 0.1 for each in excess)
