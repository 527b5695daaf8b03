"""Evaluations after a `fit` whose processes have ended."""

import warnings

import lightning.pytorch as pl
import pytest
from helpers.forked_fit import Linear, regression
from helpers.logged_curves import scalars
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, RankTensorBoardLogger

pytestmark = pytest.mark.forks

LOADER = DataLoader(regression(), 4)


@pytest.fixture(autouse=True)
def _as_a_script(monkeypatch):
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")  # restored afterwards


def trainer_of(folder, evaluate, replicas=3, start_method="fork", logger=False, **arguments):
    strategy = ElasticGossipStrategy(
        alpha=0.1, evaluate=evaluate, replicas_per_node=replicas, start_method=start_method
    )
    quiet = {"enable_progress_bar": False, "enable_model_summary": False}
    return pl.Trainer(
        strategy=strategy, accelerator="cpu", default_root_dir=folder, max_epochs=2, logger=logger, **quiet, **arguments
    )


class WritesWarnings(pl.Callback):
    """Writes the warnings of the ranks to a file."""

    def __init__(self, folder):
        self.file = folder / "warnings.txt"
        self.file.touch()

    def setup(self, trainer, module, stage):
        warnings.simplefilter("always")
        warnings.showwarning = self.write

    def write(self, message, *_):
        with self.file.open("a") as file:
            print(message, file=file)

    def take(self):
        """Return the warnings about replicas since the last call."""
        lines = self.file.read_text().splitlines()
        self.file.write_text("")
        return [line for line in lines if "rank 0's replica" in line]


def test_a_test_of_replicas_after_a_forked_fit_warns_that_all_are_rank_zeros(tmp_path):
    written = WritesWarnings(tmp_path)
    module = Linear()
    trainer = trainer_of(tmp_path, "replica", callbacks=[written])
    trainer.validate(module, LOADER, verbose=False)
    trainer.fit(module, LOADER, LOADER)
    assert written.take() == []
    trainer.test(module, LOADER, verbose=False)
    [warning] = written.take()
    assert "All ranks evaluate rank 0's replica" in warning
    assert "`start_method='popen'`" in warning
    trainer.test(module, LOADER, ckpt_path="best", verbose=False)
    assert written.take() == []
    trainer_of(tmp_path, "replica", callbacks=[written]).validate(module, LOADER, verbose=False)
    assert written.take() == [warning]


class Adopts(Linear):
    def on_fit_end(self):
        self.trainer.strategy.adopt_consensus()


@pytest.mark.cases("adopted")
@pytest.mark.parametrize(
    ("module", "evaluate", "replicas"),
    [(Linear, "consensus", 2), (Adopts, "replica", 2), (Linear, "replica", 1)],
    ids=["consensus", "adopted", "one replica"],
)
def test_no_warning_if_no_replica_is_missing(tmp_path, module, evaluate, replicas):
    written = WritesWarnings(tmp_path)
    trainer = trainer_of(tmp_path, evaluate, replicas, callbacks=[written])
    trainer.fit(model := module(), LOADER)
    trainer.test(model, LOADER, verbose=False)
    assert written.take() == []


class NotesStep(Linear):
    def on_validation_epoch_end(self):
        self.log("val_global_step", float(self.global_step), sync_dist=True)


@pytest.mark.parametrize(
    "start_method", ["fork", pytest.param("spawn", marks=[pytest.mark.long, pytest.mark.launches])]
)
def test_later_evaluations_are_logged_at_the_last_step_of_the_fit(tmp_path, start_method):
    logger = RankTensorBoardLogger(tmp_path, name="", version=0)
    trainer = trainer_of(tmp_path, "consensus", 2, start_method, logger, enable_checkpointing=False)
    module = NotesStep()
    trainer.fit(module, LOADER)
    [result] = trainer.validate(module, LOADER, verbose=False)
    trainer.test(module, LOADER, verbose=False)
    for rank in range(2):
        for tag in ("val_loss", "test_loss"):
            assert [step for step, _ in scalars(tmp_path / "version_0" / f"rank_{rank}", tag)] == [12]
    assert trainer.global_step == result["val_global_step"] == 0
