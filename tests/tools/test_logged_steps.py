"""`read_run` drops what a resume has abandoned, and nothing else, if several fits share a folder."""

import lightning.pytorch as pl
import pytest
import torch
from helpers.logged_curves import scalars
from torch.utils.data import DataLoader

from lightning_gossip import RankTensorBoardLogger
from lightning_gossip.tools.event_files import read_run

pytestmark = [
    pytest.mark.usefixtures("as_process"),
    pytest.mark.filterwarnings("ignore:.*(many workers|exists and is not empty|dirpath has changed)"),
]


class Phase(pl.LightningModule):
    def __init__(self, name, step_size=None):
        super().__init__()
        self.name, self.step_size, self.layer = name, step_size, torch.nn.Linear(1, 1)

    def training_step(self, batch):
        self.log(f"{self.name}/loss", loss := self.layer(batch).square().mean())
        if self.step_size:
            self.log("step", float(self.step_size * self.global_step))
        return loss

    def test_step(self, batch):
        self.log("test_loss", 1.0)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


def new_logger(folder, **arguments):
    return RankTensorBoardLogger(folder, name=None, version="run", **arguments)


def train(folder, name, steps, resume=None, logger=None, saves_to=None, step_size=None):
    """Train in epochs of one step, and resume from the checkpoint after ``resume`` steps of the phase ``name``."""
    trainer = pl.Trainer(
        accelerator="cpu",
        logger=logger or new_logger(folder),
        callbacks=[pl.callbacks.ModelCheckpoint(folder / (saves_to or name), "{epoch}", save_top_k=-1)],
        max_epochs=steps,
        log_every_n_steps=1,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    path = resume and folder / name / f"epoch={resume - 1}.ckpt"
    trainer.fit(Phase(name, step_size), DataLoader(torch.ones(1, 1)), ckpt_path=path)
    return trainer


def steps_of(folder, tag):
    frame = read_run(folder / "run").ranks[0]
    return frame[frame["tag"] == tag]["step"].tolist()


@pytest.mark.parametrize("one_logger", [True, False])
def test_a_further_trainer_abandons_nothing(tmp_path, one_logger):
    logger = new_logger(tmp_path) if one_logger else None
    train(tmp_path, "pretrain", 6, logger=logger, saves_to="both")
    train(tmp_path, "finetune", 4, logger=logger, saves_to="both")
    assert steps_of(tmp_path, "pretrain/loss") == [0, 1, 2, 3, 4, 5]
    assert steps_of(tmp_path, "finetune/loss") == [0, 1, 2, 3]


def test_a_restarted_script_resumes_each_phase_by_itself(tmp_path):
    train(tmp_path, "pretrain", 3)
    train(tmp_path, "finetune", 9)
    train(tmp_path, "pretrain", 3, resume=3)
    train(tmp_path, "finetune", 7, resume=6)
    assert steps_of(tmp_path, "pretrain/loss") == [0, 1, 2]
    assert steps_of(tmp_path, "finetune/loss") == [0, 1, 2, 3, 4, 5, 6]


def test_a_resume_leaves_an_earlier_phase_with_the_same_checkpoint_directory(tmp_path):
    train(tmp_path, "pretrain", 6, saves_to="finetune")
    for file in tmp_path.glob("finetune/*"):
        file.unlink()
    train(tmp_path, "finetune", 6)
    train(tmp_path, "finetune", 3, resume=2)
    assert steps_of(tmp_path, "pretrain/loss") == [0, 1, 2, 3, 4, 5]
    assert steps_of(tmp_path, "finetune/loss") == [0, 1, 2]


def test_a_resume_leaves_other_prefixes(tmp_path):
    for prefix in "ab":
        train(tmp_path, "fold", 6, logger=new_logger(tmp_path, prefix=prefix))
    train(tmp_path, "fold", 3, resume=2, logger=new_logger(tmp_path, prefix="a"))
    assert (steps_of(tmp_path, "a-fold/loss"), steps_of(tmp_path, "b-fold/loss")) == ([0, 1, 2], [0, 1, 2, 3, 4, 5])


@pytest.mark.parametrize("step_size", [None, 100])
def test_a_resume_abandons_the_ends_of_all_earlier_attempts(tmp_path, step_size):
    trainer = train(tmp_path, "a", 9, step_size=step_size)
    trainer.test(trainer.lightning_module, DataLoader(torch.ones(1, 1)), verbose=False)
    train(tmp_path, "a", 8, resume=6, saves_to="elsewhere", step_size=step_size)
    train(tmp_path, "a", 3, resume=2, step_size=step_size)
    assert steps_of(tmp_path, "a/loss") == [step * (step_size or 1) for step in range(3)]
    assert steps_of(tmp_path, "test_loss") == []
    assert len(scalars(tmp_path / "run/rank_0", "a/loss")) == 9 + 2 + 1, "TensorBoard shows all values"


def test_a_resume_from_the_end_keeps_the_test_results(tmp_path):
    trainer = train(tmp_path, "a", 2)
    trainer.test(trainer.lightning_module, DataLoader(torch.ones(1, 1)), verbose=False)
    train(tmp_path, "a", 4, resume=2)
    assert (steps_of(tmp_path, "a/loss"), steps_of(tmp_path, "test_loss")) == ([0, 1, 2, 3], [2])


def test_a_further_fit_of_one_trainer_is_part_of_its_training(tmp_path):
    trainer = train(tmp_path, "a", 4)
    trainer.fit_loop.max_epochs = 6
    trainer.fit(trainer.lightning_module, DataLoader(torch.ones(1, 1)))
    assert steps_of(tmp_path, "a/loss") == [0, 1, 2, 3, 4, 5]
    train(tmp_path, "a", 2, resume=1)
    assert steps_of(tmp_path, "a/loss") == [0, 1]


@pytest.mark.parametrize("fails", [False, True])
def test_a_resume_that_makes_no_step_abandons_nothing(tmp_path, monkeypatch, fails):
    train(tmp_path, "train", 5).test(Phase("train"), DataLoader(torch.ones(1, 1)), verbose=False)
    if fails:
        with monkeypatch.context() as patch:
            patch.setattr(Phase, "on_train_start", lambda self: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                train(tmp_path, "train", 5, resume=1)
    else:
        train(tmp_path, "train", 1, resume=1)
    train(tmp_path, "train", 6, resume=5)
    assert steps_of(tmp_path, "train/loss") == [0, 1, 2, 3, 4, 5]
    assert steps_of(tmp_path, "test_loss") == [5]
