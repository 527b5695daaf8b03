"""What the hooks that start an epoch see, and that a resumed epoch ends as if it had not been interrupted."""

import signal

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader, Dataset, Subset
from torchmetrics import SumMetric

from lightning_gossip.replica.consensus.averaging import Averaging

pytestmark = pytest.mark.forks

REPRODUCIBLE = ["elastic, delay", "elastic, 4 bits", "outer step, delay", "local sgd, delay", "diloco, delay"]
OTHERS = ["asynchronous", "local sgd, auto", "downpour"]


def strategy(name, **options):
    return DDPStrategy(start_method="fork") if name == "ddp" else strategy_of(name, **options)


def train(folder, module, name, options=None, **flags):
    folder.mkdir(exist_ok=True)
    pl.seed_everything(0, verbose=False)
    flags = {"max_epochs": 3, "limit_val_batches": 0} | flags
    return fit(folder, module(), strategy(name, **options or {}), train=flags.pop("train", None), **flags)


def weights(module):
    return parameters_to_vector(module.parameters()).detach().clone()


# -- the consensus model ----------------------------------------------------------------------------------------------


class Labels(Linear):
    """Labels its samples with its own predictions."""

    def on_train_epoch_start(self):
        recorded(self).setdefault("derived", []).append(self.layer(regression().tensors[0]).detach())


class Hardest(Linear):
    """Trains on the samples with the largest errors."""

    has_own_data = True

    def train_dataloader(self):
        x, y = regression().tensors
        errors = (self.layer(x).squeeze(1) - y).abs().detach()
        recorded(self).setdefault("derived", []).append(errors)
        return DataLoader(Subset(regression(), errors.topk(40).indices.tolist()), 4)


@pytest.mark.cases("diloco, delay-Labels", "downpour-Hardest")
@pytest.mark.parametrize("module", [Labels, Hardest])
@pytest.mark.parametrize("name", ["ddp", *REPRODUCIBLE, *OTHERS])
def test_all_ranks_derive_the_same_from_the_model(tmp_path, name, module):
    first, second = train(tmp_path, module, name, reload_dataloaders_every_n_epochs=int(module is Hardest))
    torch.testing.assert_close(first["derived"], second["derived"], rtol=0, atol=0)
    assert not torch.equal(*first["derived"][-2:])


class Remembers(Linear):
    """Has a buffer and a frozen parameter that differ between ranks."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Sequential(nn.Linear(3, 300), nn.BatchNorm1d(300), nn.Linear(300, 1)).double()
        self.register_buffer("mean", torch.zeros(3, dtype=torch.float64))
        self.scale = nn.Parameter(torch.ones(3, dtype=torch.float64), requires_grad=False)

    def training_step(self, batch, batch_idx):
        x, y = batch
        self.mean.lerp_(x.mean(0), 0.1)
        self.scale.data.lerp_(x.std(0), 0.1)
        return super().training_step(((x - self.mean) / self.scale, y), batch_idx)

    def on_train_end(self):
        recorded(self)["built"] = self.trainer.strategy.consensus_built


@pytest.mark.cases("elastic, 4 bits-options0")
@pytest.mark.parametrize("options", [{}, {"orthogonalize": True}])
@pytest.mark.parametrize("name", REPRODUCIBLE)
def test_a_hook_that_only_reads_changes_no_bit_and_a_script_without_one_pays_nothing(tmp_path, name, options):
    class Reads(Remembers):
        def on_train_epoch_start(self):
            weights(self)

    of_lightning = {"callbacks": [callbacks.GradientAccumulationScheduler({0: 1})], "enable_progress_bar": True}
    without = train(tmp_path, Remembers, name, options, **of_lightning)[1]
    reading = train(tmp_path, Reads, name, options)[1]
    torch.testing.assert_close(reading["state"], without["state"], rtol=0, atol=0)
    assert (without["built"], reading["built"]) == (1, 3)


@pytest.mark.long
def test_the_model_of_the_last_validation_does_not_travel_again(tmp_path, monkeypatch):
    class Counts(Labels):
        def on_train_end(self):
            recorded(self)["averaged"] = len(calls)

    calls, average = [], Averaging.average
    monkeypatch.setattr(Averaging, "average", lambda *arguments: (calls.append(1), average(*arguments))[1])
    flags = {"val": DataLoader(regression(8), 4), "limit_val_batches": 1, "num_sanity_val_steps": 0}
    assert train(tmp_path, Counts, "elastic, delay", **flags)[0]["averaged"] == 3  # one for each validation


@pytest.mark.cases("diloco")
@pytest.mark.parametrize("name", ["elastic", "diloco", "downpour"])
def test_the_hook_may_adopt_what_rank_0_writes(tmp_path, name):
    class Resets(Linear):
        def on_train_epoch_start(self):
            if self.current_epoch == 1:
                if self.global_rank == 0:
                    self.layer.bias.data.fill_(7)
                self.trainer.strategy.adopt_rank_zero()

        def on_train_batch_start(self, batch, batch_idx):
            if (self.current_epoch, batch_idx) == (1, 0):
                recorded(self)["began"] = weights(self)

    first, second = train(tmp_path, Resets, name)
    assert torch.equal(first["began"], second["began"])
    assert first["began"][-1] == 7


@pytest.mark.long
def test_a_small_change_in_half_precision_stays(tmp_path):
    class Prunes(Remembers):
        def on_train_epoch_start(self):
            self.layer[0].weight.data[self.current_epoch] = 0

        def on_train_batch_start(self, batch, batch_idx):
            assert batch_idx or not self.layer[0].weight[self.current_epoch].any()

    train(tmp_path, Prunes, "local sgd, delay", precision="bf16-true")


class Steady(Linear):
    """Has a gradient that depends only on the rank."""

    def training_step(self, batch, batch_idx):
        return (1 + self.global_rank) * parameters_to_vector(self.parameters()).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.125)


@pytest.mark.long
@pytest.mark.parametrize("name", ["diloco, delay", "outer step, delay", "downpour"])
def test_weights_that_are_swapped_in_between_two_epochs_leave_no_trace(tmp_path, name):
    class Swaps(Steady):
        def on_train_epoch_end(self):
            if self.current_epoch < 2:
                self.own = weights(self)
                nn.utils.vector_to_parameters(100 + self.own, self.parameters())

        def on_train_epoch_start(self):
            if self.current_epoch:
                nn.utils.vector_to_parameters(self.own, self.parameters())

    torch.testing.assert_close(train(tmp_path, Swaps, name)[0]["state"], train(tmp_path, Steady, name)[0]["state"])


@pytest.mark.cases("outer step, delay")
@pytest.mark.parametrize("name", ["ddp", "elastic, delay", "outer step, delay", "diloco, delay"])
def test_a_learning_rate_finder_in_the_hook_leaves_no_trace(tmp_path, name):
    found = train(tmp_path, Steady, name, callbacks=[Finds()])
    torch.testing.assert_close(found[1]["state"], train(tmp_path, Steady, name)[1]["state"])


@pytest.mark.long
def test_a_validation_in_the_hook_changes_no_bit(tmp_path):
    class Validates(Linear):
        def on_train_epoch_start(self):
            self.trainer.fit_loop.epoch_loop.val_loop.run()

    flags = {"val": DataLoader(regression(8), 4), "limit_val_batches": 1}
    validated, plain = (train(tmp_path, each, "local sgd, delay", **flags)[1] for each in (Validates, Linear))
    torch.testing.assert_close(validated["state"], plain["state"], rtol=0, atol=0)


# -- a resumed epoch --------------------------------------------------------------------------------------------------


class Tuned(Linear):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Linear(3, 3, dtype=torch.float64)

    def training_step(self, batch, batch_idx):
        return super().training_step((self.backbone(batch[0]), batch[1]), batch_idx)


class Normalized(Tuned):
    def __init__(self):
        super().__init__()
        self.backbone = nn.BatchNorm1d(3, dtype=torch.float64)


class Anneals(Tuned):
    """Changes all that a checkpoint has, and some that it lacks."""

    def __init__(self):
        super().__init__()
        self.temperature = 1.0
        self.register_buffer("epochs", torch.tensor(0))

    def on_train_epoch_start(self):
        self.noise = float(torch.rand(()) + self.all_gather(torch.tensor(self.global_rank)).sum())
        self.temperature *= 0.9
        self.epochs += 1
        self.trainer.optimizers[0].param_groups[0]["lr"] *= 0.5
        self.trainer.optimizers[0].state.clear()
        if self.global_rank == 0:
            self.layer.reset_parameters()
        self.trainer.strategy.adopt_rank_zero()

    def training_step(self, batch, batch_idx):
        x, y = batch
        return super().training_step((x * self.temperature + self.noise + torch.rand(()), y), batch_idx)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["temperature"] = self.temperature

    def on_load_checkpoint(self, checkpoint):
        self.temperature = checkpoint["temperature"]


class Replaces(Tuned):
    """Starts a new optimizer and scheduler, and halves values within a layer and an array."""

    def __init__(self):
        super().__init__()
        self.backbone.gain, self.weights = 1.0, np.ones(1)

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        return [optimizer], [
            {"scheduler": torch.optim.lr_scheduler.LinearLR(optimizer, 1, 0.1, 12), "interval": "step"}
        ]

    def on_train_epoch_start(self):
        self.trainer.strategy.setup_optimizers(self.trainer)
        self.backbone.gain *= 0.5
        self.weights *= 0.5

    def training_step(self, batch, batch_idx):
        return super().training_step((batch[0] * self.backbone.gain * self.weights[0], batch[1]), batch_idx)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["own"] = self.backbone.gain, self.weights.tolist()

    def on_load_checkpoint(self, checkpoint):
        self.backbone.gain, self.weights = checkpoint["own"][0], np.array(checkpoint["own"][1])


class Counts(Tuned):
    """Counts its batches in a metric, and halves an entry of a dict."""

    def __init__(self):
        super().__init__()
        self.batches, self.state = SumMetric(), {"gain": 1.0}
        self.batches.persistent(True)

    def on_train_epoch_start(self):
        self.batches.reset()
        self.state["gain"] *= 0.5

    def training_step(self, batch, batch_idx):
        self.batches.update(1.0)
        return super().training_step((batch[0] * self.state["gain"], batch[1]), batch_idx)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["own"] = dict(self.state)

    def on_load_checkpoint(self, checkpoint):
        self.state.update(checkpoint["own"])


class Scaled(Tuned):
    def training_step(self, batch, batch_idx):
        return super().training_step((batch[0] * self.gain, batch[1]), batch_idx)


class Halves(pl.Callback):
    """Gives the module a value from its own state, which is right under DDP."""

    gain = 1.0

    def on_train_start(self, trainer, pl_module):
        pl_module.gain = self.gain

    def on_train_epoch_start(self, trainer, pl_module):
        self.gain *= 0.5
        pl_module.gain = self.gain

    def state_dict(self):
        return {"gain": self.gain}

    def load_state_dict(self, state_dict):
        self.gain = state_dict["gain"]


class Alternates(Tuned):
    """Its saved number is the initial one in every other epoch, and it grows unless its counter says that it has."""

    def __init__(self):
        super().__init__()
        self.turn, self.stage, self.grown = 1, 0, nn.Sequential()

    def grow_to(self, stage):
        while self.stage < stage:
            self.grown.append(nn.Tanh())
            self.stage += 1

    def on_train_epoch_start(self):
        self.turn = 1 - self.turn
        self.grow_to(self.current_epoch)

    def training_step(self, batch, batch_idx):
        return super().training_step((self.grown(batch[0]) + self.turn, batch[1]), batch_idx)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["own"] = self.turn, self.stage

    def on_load_checkpoint(self, checkpoint):
        self.turn, stage = checkpoint["own"]
        self.grow_to(stage)


class Rehooks(pl.Callback):
    """Replaces its forward hook in each epoch, and when training starts, because DDP would resume without one."""

    handle = None

    def on_train_epoch_start(self, trainer, pl_module):
        if self.handle:
            self.handle.remove()
        gain = 1 - 0.1 * trainer.current_epoch
        self.handle = pl_module.backbone.register_forward_hook(lambda layer, x, y: gain * y)

    on_train_start = on_train_epoch_start


class Finds(callbacks.LearningRateFinder):
    """Runs in epoch 1, as the finder for finetuning in Lightning's documentation does."""

    def __init__(self):
        super().__init__(num_training_steps=7, update_attr=False)

    def on_fit_start(self, trainer, pl_module):
        pass

    def on_train_epoch_start(self, trainer, pl_module):
        if trainer.current_epoch == 1:
            self.lr_find(trainer, pl_module)


class NeedsLastEpoch(Tuned):
    def on_train_epoch_start(self):
        if self.current_epoch:
            self.trainer.optimizers[0].param_groups[0]["lr"] = 0.01 * self.last_batch_idx

    def on_train_batch_end(self, outputs, batch, batch_idx):
        self.last_batch_idx = batch_idx


class Unfreezes(callbacks.BaseFinetuning):
    def freeze_before_training(self, pl_module):
        self.freeze(pl_module.backbone)

    def finetune_function(self, pl_module, epoch, optimizer):
        if epoch == 2:
            self.make_trainable(pl_module.backbone)


class OnlyHead(Tuned):
    def configure_optimizers(self):
        return torch.optim.AdamW(self.layer.parameters(), lr=0.05)


WITH_HOOK = {
    "accumulation": (Tuned, lambda: callbacks.GradientAccumulationScheduler({0: 4}), 2),
    "swa": (Tuned, lambda: callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2), 2),
    "swa, statistics": (Normalized, lambda: callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2), 3),
    "swa, last batch": (Tuned, lambda: callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2), 2),
    "finetuning": (Tuned, Unfreezes, 2),
    "backbone": (OnlyHead, lambda: callbacks.BackboneFinetuning(2), 2),
    "rates": (Tuned, callbacks.LearningRateMonitor, 2),
    "tqdm": (Tuned, callbacks.TQDMProgressBar, 2),
    "rich": (Tuned, callbacks.RichProgressBar, 2),
    "replacements": (Replaces, pl.Callback, 2),
    "needs the last epoch": (NeedsLastEpoch, lambda: callbacks.GradientAccumulationScheduler({0: 2}), 2),
    "metric and dict": (Counts, pl.Callback, 2),
    "derived value": (Scaled, Halves, 2),
    "derived value, first epoch": (Scaled, Halves, 0),
    "counters": (Alternates, pl.Callback, 1),
    "resource": (Tuned, Rehooks, 1),
    "module": (Anneals, pl.Callback, 2),
}
"""A module, a callback, and the epoch that is interrupted."""


def test_each_of_lightnings_callbacks_with_the_hook_is_tried():
    hook = pl.Callback.on_train_epoch_start
    kinds = [kind for kind in vars(callbacks).values() if isinstance(kind, type) and issubclass(kind, pl.Callback)]
    tried = [make() for _, make, _ in WITH_HOOK.values()]
    for kind in kinds:
        assert kind.on_train_epoch_start is hook or any(isinstance(each, kind) for each in tried), kind


@pytest.mark.faults
@pytest.mark.cases("elastic, delay-accumulation", "diloco, delay-module")
@pytest.mark.parametrize("case", WITH_HOOK)
@pytest.mark.parametrize("name", ["elastic, delay", "diloco, delay"])
def test_a_resumed_epoch_ends_as_the_uninterrupted_one(tmp_path, name, case):
    module, callback, epoch = WITH_HOOK[case]

    class Preempts(pl.Callback):
        def on_train_batch_start(self, trainer, pl_module, batch, batch_idx):
            if (trainer.current_epoch, batch_idx) == (epoch, 11 if "last batch" in case else 2):
                signal.raise_signal(signal.SIGTERM)

    def script(*faults):
        def body(rank):
            pl.seed_everything(0, verbose=False)
            model, added = module(), callback()
            trainer = pl.Trainer(
                accelerator="cpu",
                devices=2,
                strategy=strategy_of(name, start_method="popen"),
                max_epochs=3,
                logger=CSVLogger("logs"),
                enable_progress_bar=isinstance(added, callbacks.ProgressBar),
                callbacks=[added, callbacks.ModelCheckpoint("saved", save_last=True), *faults],
            )
            trainer.fit(model, DataLoader(regression(96), 4, shuffle=True), ckpt_path="last")
            return {"state": model.state_dict(), "steps": trainer.global_step}

        return body

    unbroken = run_nodes(tmp_path, "AA", script())
    assert run_nodes(tmp_path, "aa", script(Preempts())) == [None, None]
    resumed = run_nodes(tmp_path, "aa", script())
    assert None not in resumed, logs_of(tmp_path, 0)
    # a run that has no batch left mixes the exchange in flight before the average, which rounds otherwise
    torch.testing.assert_close(resumed, unbroken, rtol=0, atol=1e-15 if case == "swa, statistics" else 0)


@pytest.mark.long
@pytest.mark.parametrize("validates", [False, True])
@pytest.mark.parametrize("step", [5, 6, 7])
def test_every_batch_after_a_regular_checkpoint_follows_the_hook_of_its_epoch(tmp_path, step, validates):
    class Notes(Linear):
        def on_train_epoch_start(self):
            self.started = self.current_epoch

        def training_step(self, batch, batch_idx):
            assert self.started == self.current_epoch
            return super().training_step(batch, batch_idx)

    flags = {"val": DataLoader(regression(8), 4), "limit_val_batches": int(validates)}
    saves = callbacks.ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
    whole = train(tmp_path, Notes, "diloco, delay", callbacks=[saves], enable_checkpointing=True, **flags)
    resumed = train(tmp_path, Notes, "diloco, delay", ckpt_path=tmp_path / f"step={step}.ckpt", **flags)
    torch.testing.assert_close(resumed[1]["state"], whole[1]["state"], rtol=0, atol=0)


class Shards(pl.LightningDataModule):
    """Has a counter in the checkpoint, and gives it to its dataset."""

    class Numbered(Dataset):
        shard = 0

        def __len__(self):
            return 48

        def __getitem__(self, index):
            return self.shard

    def __init__(self):
        super().__init__()
        self.shard, self.data = 0, self.Numbered()

    def next_shard(self):
        self.data.shard = self.shard = self.shard + 1

    def train_dataloader(self):
        self.data.shard = self.shard
        return DataLoader(self.data, 4)

    def state_dict(self):
        return {"shard": self.shard}

    def load_state_dict(self, state_dict):
        self.shard = state_dict["shard"]


@pytest.mark.cases("elastic")
@pytest.mark.parametrize("name", ["ddp", "elastic", "downpour"])
def test_a_resumed_epoch_keeps_the_shard_that_the_script_has_restored(tmp_path, name):
    class Rotates(Linear):
        def on_train_epoch_start(self):
            self.trainer.datamodule.next_shard()

        def training_step(self, shards, batch_idx):
            recorded(self).setdefault("shards", set()).add((self.current_epoch, shards[0].item()))
            return parameters_to_vector(self.parameters()).sum()

    saves = callbacks.ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=8, save_top_k=-1)
    train(tmp_path, Rotates, name, train=Shards(), callbacks=[saves], enable_checkpointing=True)
    for rank in train(tmp_path, Rotates, name, train=Shards(), ckpt_path=tmp_path / "step=8.ckpt"):
        assert rank["shards"] == {(1, 2), (2, 3)}


@pytest.mark.long
@pytest.mark.parametrize("name", ["ddp", "elastic"])
def test_a_resumed_epoch_repeats_neither_the_hooks_checkpoint_nor_its_finder(tmp_path, name):
    class Saves(Steady):
        def on_train_epoch_start(self):
            self.trainer.save_checkpoint(tmp_path / f"start of {self.current_epoch}.ckpt")

        def on_train_batch_start(self, batch, batch_idx):
            recorded(self).setdefault("batches", []).append((self.current_epoch, batch_idx))

    saves = callbacks.ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
    train(tmp_path, Saves, name, callbacks=[saves], enable_checkpointing=True, max_epochs=2)
    resumed = train(tmp_path, Saves, name, callbacks=[Finds()], ckpt_path=tmp_path / "step=8.ckpt", max_epochs=2)
    assert resumed[0]["batches"] == [(1, batch_idx) for batch_idx in range(2, 6)]
    assert torch.load(tmp_path / "start of 1.ckpt")["global_step"] == 6
