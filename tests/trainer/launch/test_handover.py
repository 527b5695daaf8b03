"""Evaluations after a `fit` whose processes have ended."""

from copy import deepcopy

import lightning.pytorch as pl
import pytest
from helpers.forked_fit import Linear, regression
from helpers.logged_curves import scalars
from torch.multiprocessing import ProcessRaisedException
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


def test_a_test_of_replicas_after_a_forked_fit_raises_because_only_rank_zeros_is_left(tmp_path):
    module = Linear()
    trainer = trainer_of(tmp_path, "replica", 2)
    trainer.fit(module, LOADER, LOADER)
    for each in (trainer, trainer_of(tmp_path, "replica", 2)):
        with pytest.raises(ProcessRaisedException, match=r"Only rank 0's replica is left.*`start_method='popen'`"):
            each.test(module, LOADER, verbose=False)
    assert trainer.test(module, LOADER, ckpt_path="best", verbose=False)


def test_weights_that_the_script_has_loaded_since_can_be_tested(tmp_path):
    module = Linear()
    initial = deepcopy(module.state_dict())
    trainer = trainer_of(tmp_path, "replica", 2)
    before = trainer.test(module, LOADER, verbose=False)
    trainer.fit(module, LOADER)
    module.load_state_dict(initial)
    assert trainer.test(module, LOADER, verbose=False) == before


class Adopts(Linear):
    def on_fit_end(self):
        self.trainer.strategy.adopt_consensus()


@pytest.mark.cases("adopted")
@pytest.mark.parametrize(
    ("module", "evaluate", "replicas"),
    [(Linear, "consensus", 2), (Adopts, "replica", 2), (Linear, "replica", 1)],
    ids=["consensus", "adopted", "one replica"],
)
def test_no_error_if_no_replica_is_missing(tmp_path, module, evaluate, replicas):
    trainer = trainer_of(tmp_path, evaluate, replicas)
    trainer.fit(model := module(), LOADER)
    assert trainer.test(model, LOADER, verbose=False)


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
