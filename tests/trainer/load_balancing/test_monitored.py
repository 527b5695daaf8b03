"""Which logged values a script reads after each step, so that the ranks must wait for each other."""

import lightning.pytorch as pl
import pytest

from lightning_gossip.trainer.load_balancing.monitored import monitored


def latest(trainer):
    return trainer.callback_metrics["loss"]


class Plain(pl.LightningModule):
    def training_step(self, batch, batch_idx):
        self.log("loss", batch, sync_dist=True)


class ReadsInAFunction(Plain):
    def training_step(self, batch, batch_idx):
        return latest(self.trainer)


class Opaque:
    def __getattribute__(self, name):
        raise KeyError(name)


class CannotBeInspected(Plain):
    loss = Opaque()

    def training_step(self, batch, batch_idx):
        return self.loss(batch)


class Monitors(pl.Callback):
    monitor = "loss_step"

    def on_train_batch_end(self, *args):
        pass


@pytest.mark.parametrize(
    ("module", "callbacks", "expected"),
    [
        (Plain, [], set()),
        (Plain, [pl.callbacks.EarlyStopping("loss")], set()),
        (Plain, [Monitors()], {"loss"}),
        (ReadsInAFunction, [], None),
        (CannotBeInspected, [], None),
    ],
    ids=["nothing", "after validations", "a monitor", "any value", "unknown"],
)
def test_the_values_that_steps_read_are_found(module, callbacks, expected):
    trainer = pl.Trainer(accelerator="cpu", logger=False, callbacks=callbacks)
    trainer.strategy.connect(module())
    assert monitored(trainer) == expected
