"""The training scripts that `script_options.py` describes. They use only the public interface of the last release."""

import os
import signal
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

import lightning.pytorch as pl
import torch
import torch._dynamo  # this and TensorBoard once, and not in every forked rank
import torch.distributed as dist
import torch.utils.tensorboard
from helpers.waiting import LOST_AFTER, SOON, TIMEOUT, until
from lightning.pytorch import callbacks, plugins
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from script_options import ARGUMENTS, FLAGS, OBJECT
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MeanMetric

import lightning_gossip
from lightning_gossip import GossipMonitor, MixingRule, RankTensorBoardLogger

CLASSES = {kind: getattr(lightning_gossip, kind) for kind in ARGUMENTS}
EPOCHS, BATCHES, FEWER_BATCHES, BATCH_SIZE = 4, 12, 7, 8
SPIKE = "the loss has spiked"


def dataset(size, seed=0):
    features = torch.randn(size, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(features, (features.sum(1) > 0).long())


HELD_OUT = dataset(48, seed=99)


def shard(script, rank):
    is_short = script["uneven_shards"] and rank // script.replica_size == 1
    return DataLoader(dataset(BATCH_SIZE * (FEWER_BATCHES if is_short else BATCHES), rank), BATCH_SIZE)


class Network(nn.Module):
    def __init__(self, script):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.Tanh())
        self.middle, self.head = nn.Linear(16, 16), nn.Linear(16, 2)
        self.middle.requires_grad_(not script["unfreezes"])
        self.has_recalls = script["nan_buffer"] == "later"
        self.register_buffer("recalls", torch.zeros(2))
        if script["nan_buffer"] == "from the start":
            self.register_buffer("running_mean", torch.full((2,), torch.nan))

    def forward(self, features, labels):
        if self.training and self.has_recalls:
            self.recalls[1:].fill_(torch.nan)  # a class without samples
        return cross_entropy(self.logits(features), labels)

    def logits(self, features):
        return self.head(self.middle(self.body(features)).tanh())

    def summary(self):
        """Return the weights, and the held-out loss and accuracy."""
        weights = torch.cat([parameter.detach().cpu().flatten() for parameter in self.parameters()])
        features, labels = (tensor.to(self.head.weight.device) for tensor in HELD_OUT.tensors)
        logits = self.eval().logits(features.to(weights.dtype))
        accuracy = (logits.argmax(1) == labels).float().mean().item()
        return {"weights": weights.tolist(), "loss": cross_entropy(logits, labels).item(), "accuracy": accuracy}


def optimization(script, network):
    make = partial(torch.optim.AdamW, lr=0.02) if script["adamw"] else partial(torch.optim.SGD, lr=0.1, momentum=0.5)
    optimizer, warm_up = make(network.parameters()), 8 if script["warms_up"] else 0
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / warm_up if step < warm_up else 1)


@dataclass(frozen=True)
class Quarter(MixingRule):
    def weights(self, step, rank, partners):
        return [0.25 for _ in partners]


def arguments(script, **factories):
    factories |= {
        "timeout": lambda: TIMEOUT,
        "progress_timeout": lambda: TIMEOUT,
        "lost_after": lambda: LOST_AFTER,
        "mixing": Quarter,
    }
    given = script.among(ARGUMENTS[script.kind])
    given |= given.pop("ddp", {})
    if script.outlasts_timeout:
        given["timeout"] = timedelta(seconds=2)  # not a hang guard
    return {name: factories[name]() if value == OBJECT else value for name, value in given.items()}


def validations_in(script, epoch):
    """Return the number of validations in an epoch that does not end early."""
    every, batches = script["check_val_every_n_epoch"] or 1, script["limit_train_batches"] or BATCHES
    return 0 if (epoch + 1) % every else {None: 1, 0.5: 2, 4: batches // 4}[script["val_check_interval"]]


def pause(script, record, rank, epoch, where):
    """Let the last rank pause after an early batch."""
    finished = Path("..", "finished")
    if script.outlasts_timeout and (rank, epoch, where) == (0, 1, BATCHES - 1):
        finished.touch()
    if not script["pauses"] or (rank, epoch, where) != (script.replicas * script.replica_size - 1, 1, 1):
        return
    if script.outlasts_timeout:
        with suppress(AssertionError):
            until(finished.exists, 2 * SOON, look=0.05)
        record("paused", rank, others_continued=finished.exists())
    else:
        time.sleep(0.5)


INTERRUPTED_AT = {
    "exception": (2, "start"),
    "sigterm": (2, 1),
    "own handler": (2, 1),
    "in validation": (3, "validation"),
    "after validation": (1, "validated"),
}


def reach(script, record, rank, epoch, where, step):
    """Plant the script's pause and interruption; ``where`` is a hook, or the index of a finished batch."""
    pause(script, record, rank, epoch, where)
    if (epoch, where) != INTERRUPTED_AT.get(how := script["interruption"]):
        return
    record("interrupted", rank, step=step)
    if script.is_synchronous:  # so that no rank hears of the stop a step earlier
        Path("..", f"interrupted_{rank}").touch()
        until(lambda: len(list(Path("..").glob("interrupted_*"))) == script.replicas * script.replica_size, look=0.02)
    if how == "exception":
        raise ValueError(SPIKE)
    signal.raise_signal(signal.SIGTERM)


def handle_sigterm(script):
    if script["interruption"] == "own handler":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))


class Classifier(pl.LightningModule):
    def __init__(self, script, record):
        super().__init__()
        self.script, self.record = script, record
        self.network, self.mean, self.positives = Network(script), MeanMetric(), MeanMetric()
        self.losses = []

    def note(self, event, **values):
        self.record(event, self.global_rank, step=self.global_step, epoch=self.current_epoch, **values)

    def reach(self, where):
        reach(self.script, self.record, self.global_rank, self.current_epoch, where, self.global_step)

    def train_dataloader(self):
        if self.script["uneven_shards"]:
            return shard(self.script, self.global_rank)
        return DataLoader(dataset(BATCH_SIZE * BATCHES * self.trainer.world_size), BATCH_SIZE, shuffle=True)

    def configure_optimizers(self):
        optimizer, scheduler = optimization(self.script, self.network)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def on_train_start(self):
        self.note("started")
        self.losses = []
        self.unfreeze()

    def on_train_epoch_start(self):
        self.reach("start")
        self.losses, self.start_time = [], time.monotonic()
        self.unfreeze()

    def unfreeze(self):
        if self.current_epoch >= 1:
            self.network.requires_grad_()

    def training_step(self, batch, index):
        loss = self.network(*batch)
        self.mean.update(loss.detach())
        self.losses.append(loss.detach())
        self.log("train_loss", loss, prog_bar=True, sync_dist=bool(self.script["sync_dist"]))
        self.log("train_mean", self.mean, on_step=False, on_epoch=True)
        return loss

    def on_train_batch_end(self, outputs, batch, index):
        self.reach(index)

    def on_validation_epoch_start(self):
        if not self.trainer.sanity_checking:
            self.reach("validation")

    def validation_step(self, batch, index):
        self.log("val_loss", self.network(*batch), sync_dist=True)
        self.positives.update(batch[1].float())
        self.log("val_positives", self.positives)
        if index == 0 and not self.trainer.sanity_checking:
            self.note("validated", head=self.network.head.weight.tolist())

    def on_validation_epoch_end(self):
        self.log("constant", 1.0)
        if self.script["hooks_need"] == "losses" and not self.trainer.sanity_checking:
            self.log("epoch_loss", sum(self.losses) / len(self.losses))
        if self.script["hooks_need"] == "start time" and not self.trainer.sanity_checking:
            self.log("epoch_seconds", time.monotonic() - self.start_time)

    def test_step(self, batch, index):
        self.log("test_loss", self.network(*batch), sync_dist=True)

    def on_train_end(self):
        stats = self.trainer.strategy.exchange.stats
        self.note("exchanged", count=stats.pushes if hasattr(stats, "pushes") else stats.exchanges)

    def on_fit_end(self):
        self.note("ended", **self.network.summary())


class AfterValidation(pl.Callback):
    """Acts after `EarlyStopping` and before `ModelCheckpoint`. The module's own hook would come after both."""

    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            module.reach("validated")


def with_trainer(script, record, shard_address, accelerator=CPUAccelerator):
    pl.seed_everything(0, verbose=False)
    handle_sigterm(script)
    nodes = 1 if script["start_method"] else script.replicas
    devices = script.replicas * script.replica_size // nodes
    given = arguments(
        script,
        accelerator=accelerator,
        parallel_devices=lambda: accelerator.get_parallel_devices(devices),
        replicas_per_node=lambda: devices,
        cluster_environment=TorchElasticEnvironment,
        checkpoint_io=plugins.TorchCheckpointIO,
        precision_plugin=plugins.Precision,
        server_optimizer=lambda: partial(torch.optim.SGD, lr=0.05),
        shard_addresses=lambda: [shard_address],
    )
    stopping = callbacks.EarlyStopping("val_loss", patience=99)
    if script["counts_validations"]:  # the callback ends the run where `max_epochs` ends the others
        patience = sum(validations_in(script, epoch) for epoch in range(EPOCHS)) - 1
        stopping = callbacks.EarlyStopping("constant", patience=patience, check_on_train_epoch_end=False)
    trainer = pl.Trainer(
        strategy=CLASSES[script.kind](**given),
        accelerator="auto" if script["accelerator"] else "cpu" if accelerator is CPUAccelerator else accelerator(),
        devices=1 if script["replicas_per_node"] else devices,
        num_nodes=nodes,
        max_epochs=2 * EPOCHS if script["counts_validations"] else EPOCHS,
        logger=[CSVLogger(".", "csv"), RankTensorBoardLogger(".", "tensorboard")],
        callbacks=[
            callbacks.ModelCheckpoint("saved", monitor="val_loss", save_top_k=-1, save_last=True),
            stopping,
            AfterValidation(),
            callbacks.TQDMProgressBar(),
            GossipMonitor(4),
            *([callbacks.EMAWeightAveraging(decay=0.5)] if script["ema"] else []),
        ],
        use_distributed_sampler=not script["uneven_shards"],
        log_every_n_steps=4,
        enable_model_summary=False,
        **script.among(FLAGS),
    )
    model = Classifier(script, record)
    trainer.fit(model, val_dataloaders=DataLoader(HELD_OUT, 24), ckpt_path="last")
    if script["tests_with_workers"]:
        trainer.test(model, DataLoader(HELD_OUT, 24, num_workers=1), ckpt_path="best", verbose=False)


def with_loop(script, record, device="cpu"):
    torch.manual_seed(0)
    handle_sigterm(script)
    rank, network = int(os.environ["RANK"]), Network(script).to(device)
    optimizer, scheduler = optimization(script, network)
    if not script["store"]:
        dist.init_process_group("gloo")
    given = arguments(
        script,
        on_heal=lambda: optimizer.state.clear,
        process_group=dist.new_group,
        state=lambda: optimizer.state_dict,
        store=lambda: dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])),
        rank=lambda: rank,
        world_size=lambda: int(os.environ["WORLD_SIZE"]),
    )
    objects, position = {"optimizer": optimizer, "scheduler": scheduler}, {"epoch": 0, "batch": 0}
    with CLASSES[script.kind](network, **given) as replicas:
        with suppress(FileNotFoundError):
            position = replicas.load("saved", **objects)
        replicas.save_on_exception("saved", lambda: objects | position)
        record("started", rank, step=replicas.steps)
        average = [parameter.detach().clone() for parameter in network.parameters()]
        for epoch in range(position["epoch"], EPOCHS):
            reach(script, record, rank, epoch, "start", replicas.steps)
            if epoch >= 1:
                network.requires_grad_()
            for index, batch in list(enumerate(shard(script, rank)))[position["batch"] :]:
                with replicas.step():
                    optimizer.zero_grad()
                    network.train()(*(tensor.to(device) for tensor in batch)).backward()
                    _average_gradients(network, replicas.replica_group)
                    optimizer.step()
                    scheduler.step()
                    position["batch"] += 1
                for mean, parameter in zip(average, network.parameters(), strict=True):
                    mean.lerp_(parameter.detach(), 0.1)
                reach(script, record, rank, epoch, index, replicas.steps)
            if script["waits_for_all"]:
                replicas.wait_for_all()
            if script["ema"]:
                _swap(network, average)
                try:
                    replicas.gather(network.summary()["loss"])
                finally:
                    _swap(network, average)
            with replicas.consensus():
                reach(script, record, rank, epoch, "validation", replicas.steps)
                record("validated", rank, step=replicas.steps, epoch=epoch, head=network.head.weight.tolist())
            position = {"epoch": epoch + 1, "batch": 0}
            replicas.save("saved", **objects, **position)
            reach(script, record, rank, epoch, "validated", replicas.steps)
        replicas.adopt_consensus()
        record("exchanged", rank, step=replicas.steps, count=replicas.stats.exchanges)
    record("ended", rank, step=replicas.steps, **network.summary())


def _average_gradients(network, group):
    for parameter in network.parameters() if group is not None else ():
        if parameter.grad is not None:
            gradient = parameter.grad.cpu()
            dist.all_reduce(gradient, group=group)
            parameter.grad.copy_(gradient / group.size())


def _swap(network, others):
    for parameter, other in zip(network.parameters(), others, strict=True):
        kept = parameter.detach().clone()
        parameter.data.copy_(other)
        other.copy_(kept)
