"""A restarted rank runs the whole script again, with its hooks, its metrics and its earlier calls of the Trainer."""

import numpy as np
import pytest
import torch
from helpers.schemes import strategy_of
from helpers.waiting import until
from lightning.pytorch.callbacks import Callback, EarlyStopping, ModelCheckpoint
from preemption import PATIENCE, Preemption, run_preempted
from realistic import Classifier, Script, dataset, held_out, logged
from torch.utils.data import DataLoader

from lightning_gossip.coordination import arrivals

pytestmark = [pytest.mark.forks, pytest.mark.faults, pytest.mark.long]

RETURNS = Preemption(2, "on_train_batch_end", 0, returns=1)


@pytest.mark.parametrize("scheme", ["local sgd, auto", "downpour"])
def test_a_rank_that_rejoins_too_late_for_a_batch_takes_part_in_reductions(tmp_path, scheme):
    script = Script(scheme, load_balancing=True, size=144)
    outcome = run_preempted(tmp_path, script, Preemption(2, "on_train_batch_end", 0, returns=1, late=True))
    assert outcome.finished == [0, 1, 2], outcome.errors
    assert {batch["epoch"] for batch in outcome.events("batch", restarted=True)} == {2}
    assert logged(tmp_path, "train_samples")[1:] == [(1, 144), (2, 144)]
    assert logged(tmp_path, "train_index")[1] == (1, pytest.approx(143 / 2))


@pytest.mark.parametrize("empty", [0, 2])
def test_a_rank_without_data_takes_part_in_reductions(tmp_path, empty):
    def script(node):
        options = {"strategy": strategy_of("elastic", start_method="popen"), "use_distributed_sampler": False}
        trainer, model = Script(epochs=2).trainer(node, EarlyStopping("train_loss"), **options), Classifier()
        model.allow_zero_length_dataloader_with_multiple_devices = True
        trainer.fit(model, DataLoader(dataset(0 if node.rank == empty else 20), 8), held_out())

    outcome = run_preempted(tmp_path, script, Preemption(0, "never"))
    assert outcome.finished == [0, 1, 2], outcome.errors
    assert logged(tmp_path, "train_samples") == [(0, 40), (1, 40)]
    assert logged(tmp_path, "train_index") == [(0, pytest.approx(9.5)), (1, pytest.approx(9.5))]


class GoesAstray(Callback):
    """The restarted rank enters a barrier of its own, before or after the others enter theirs."""

    def __init__(self, node, is_first):
        self.node, self.is_first = node, is_first

    def on_train_epoch_end(self, trainer, pl_module):
        if trainer.current_epoch == 1:
            coordinator = trainer.strategy.coordinator
            if self.node.restarted != self.is_first:
                until(lambda: arrivals.read(coordinator._store, arrivals.key_of(coordinator._barriers + 1)), PATIENCE)
            trainer.strategy.barrier("astray" if self.node.restarted else "usual")


@pytest.mark.parametrize("is_first", [True, False])
def test_a_mismatch_of_a_rejoined_rank_ends_no_other_rank(tmp_path, is_first):
    def script(node):
        Script().trainer(node, GoesAstray(node, is_first)).fit(Classifier(), Script().loader(), held_out())

    outcome = run_preempted(tmp_path, script, RETURNS)
    assert outcome.finished[:2] == [0, 1], outcome.errors
    assert "barrier astray" in outcome.printed(0)


class StopsAfterJoining(Callback):
    def on_train_batch_end(self, trainer, *args):
        trainer.should_stop |= trainer.profiler.restarted


def test_a_stop_that_only_a_rejoined_rank_requests_ends_all_ranks(tmp_path):
    def script(node):
        trainer = Script("elastic").trainer(node, callbacks=[StopsAfterJoining()], enable_checkpointing=False)
        trainer.fit(Classifier(), Script().loader())

    outcome = run_preempted(tmp_path, script, RETURNS)
    assert outcome.finished == [0, 1, 2], outcome.errors
    assert not outcome.events("batch", epoch=2)


class Annealed(Classifier):
    """Its hook sets attributes, and changes state that a joining rank copies from its donor."""

    def __init__(self):
        super().__init__()
        self.register_buffer("epochs", torch.tensor(0))

    def on_train_epoch_start(self):
        self.smoothing = self.trainer.strategy.broadcast((1 + self.current_epoch + self.global_rank) / 10)
        self.epochs += 1
        self.trainer.optimizers[0].param_groups[0]["lr"] /= 2

    def on_train_batch_start(self, batch, batch_idx):
        state = self.current_epoch, self.smoothing, int(self.epochs), self.trainer.optimizers[0].param_groups[0]["lr"]
        self.trainer.profiler.record("state", state=state)


def test_the_epoch_start_hook_takes_effect_once_on_a_rank_that_rejoins(tmp_path):
    def script(node):
        Script(load_balancing=False).trainer(node).fit(Annealed(), Script().loader(), held_out())

    outcome = run_preempted(tmp_path, script, RETURNS)
    states = {tuple(event["state"]) for event in outcome.events("state", restarted=True)}
    assert states == {(1, 0.2, 2, 0.05 / 4), (2, 0.3, 3, 0.05 / 8)}, outcome.errors


class Halves(Classifier):
    """Saves the number that its hook advances."""

    gain = np.float32(1)

    def on_train_epoch_start(self):
        super().on_train_epoch_start()
        self.gain = self.gain / 2

    def on_save_checkpoint(self, checkpoint):
        checkpoint["gain"] = float(self.gain)

    def on_load_checkpoint(self, checkpoint):
        self.gain = np.float32(checkpoint["gain"])

    def on_train_batch_start(self, batch, batch_idx):
        self.trainer.profiler.record("state", state=(self.current_epoch, float(self.gain)))


def test_the_hook_does_not_advance_a_number_that_the_script_has_restored_from_its_donor(tmp_path):
    def script(node):
        Script(load_balancing=False).trainer(node).fit(Halves(), Script().loader(), held_out())

    outcome = run_preempted(tmp_path, script, RETURNS)
    assert {tuple(event["state"]) for event in outcome.events("state", restarted=True)} == {(1, 1 / 4), (2, 1 / 8)}


class Stagnant(Classifier):
    def on_train_batch_start(self, batch, batch_idx):
        if batch_idx == 0:
            self.log("constant", 1.0, on_step=False, on_epoch=True, sync_dist=True)

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "constant"}


def test_a_rank_that_rejoins_on_a_plateau_decides_as_the_others(tmp_path):
    def script(node):
        trainer = Script("elastic").trainer(node, callbacks=[ModelCheckpoint(monitor="constant", save_last=True)])
        trainer.fit(Stagnant(), Script().loader(), held_out())
        node.record("fitted", lr=trainer.optimizers[0].param_groups[0]["lr"])

    outcome = run_preempted(tmp_path, script, RETURNS)
    assert [event["lr"] for event in outcome.events("fitted")] == [0.05 / 4] * 3, outcome.errors


@pytest.mark.parametrize(("call", "rank", "hook"), [("validate", 0, "on_train_batch_end"), ("test", 2, "setup")])
def test_a_rank_rejoins_a_fit_that_follows_an_evaluation(tmp_path, call, rank, hook):
    def script(node):
        trainer, model = Script(epochs=2).trainer(node), Classifier()
        node.record("evaluated", results=getattr(trainer, call)(model, held_out()), leads=trainer.is_global_zero)
        trainer.fit(model, Script().loader(), held_out())

    outcome = run_preempted(tmp_path, script, Preemption(rank, hook, returns=1))
    assert outcome.finished == [0, 1, 2], outcome.errors
    first, *_, again = outcome.events("evaluated")
    assert (again["restarted"], again["results"], again["leads"]) == (True, first["results"], False)
    assert len(logged(tmp_path, "val_loss") + logged(tmp_path, "test_loss")) == 3


@pytest.mark.parametrize("first", ["fit", "predict"])
def test_a_rank_that_cannot_reach_a_later_fit_says_why(tmp_path, first):
    def script(node):
        loaders = (Script().loader(), held_out()) if first == "fit" else (held_out(),)
        getattr(Script(epochs=1).trainer(node), first)(model := Classifier(), *loaders)
        Script().trainer(node).fit(model, Script().loader(), held_out())

    outcome = run_preempted(tmp_path, script, Preemption(2, "on_train_batch_end", 1, returns=2))
    assert outcome.finished == [0, 1], outcome.errors
    assert "the run is over" not in outcome.printed(2)
    assert f"have finished this `{first}` and started a later `fit`" in outcome.errors[2]
