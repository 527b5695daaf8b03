"""The last values in the report of a real run equal what its script saw."""

import socket

import lightning.pytorch as pl
import numpy as np
import pandas as pd
import pytest
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from torch.utils.data import DataLoader
from written_runs import write_run

from lightning_gossip import ElasticGossipStrategy, GossipMonitor, RankTensorBoardLogger
from lightning_gossip.tools.event_files import read_run
from lightning_gossip.tools.report import curves
from lightning_gossip.tools.report.command import read_runs, write_report
from lightning_gossip.tools.report.numbers import final_numbers

pytestmark = [pytest.mark.forks, pytest.mark.usefixtures("as_forked_script")]

STEPS = 8  # of an epoch


@pytest.fixture
def as_forked_script(monkeypatch):
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")  # restored afterwards


class LogsLoss(Linear):
    def training_step(self, batch, batch_idx):
        self.log("train_loss", loss := super().training_step(batch, batch_idx))
        return loss


class Script(LogsLoss):
    def __init__(self, step_per_epoch):
        super().__init__()
        self.step_per_epoch = step_per_epoch

    def on_validation_epoch_end(self):
        if self.step_per_epoch:
            self.log("step", float(self.step_per_epoch * self.current_epoch), sync_dist=True)

    def on_train_end(self):
        self.meter = self.trainer.strategy.running.membership.traffic


def note_traffic(trainer, module):
    recorded(module)["traffic"] = module.meter.read()


def train(folder, scheme, epochs, step=0, prefix="", validates=True, evaluate="consensus", sub_dir=None, **options):
    loader = DataLoader(regression(8 * STEPS), 4)
    saving = pl.callbacks.ModelCheckpoint(folder / f"saved_{epochs}", "{epoch}", save_top_k=-1)
    return fit(
        folder,
        Script(step),
        strategy_of(scheme, evaluate=evaluate, load_balancing=False),
        train=loader,
        val=loader if validates else None,
        limit_val_batches=2 * validates,
        logger=RankTensorBoardLogger(folder / "logs", version=0, prefix=prefix, sub_dir=sub_dir),
        callbacks=[GossipMonitor(every_n_steps=5), pl.callbacks.LambdaCallback(on_fit_end=note_traffic), saving],
        enable_checkpointing=True,
        log_every_n_steps=3 if validates else 4,
        max_epochs=epochs,
        **options,
    )


HABITS = {
    "resumed": {"resumes": True},
    "epochs as steps": {"step": 1},
    "samples as steps": {"step": 64, "evaluate": "replica"},
    "prefix": {"prefix": "fold1"},
    "no hyperparameters": {"resumes": True, "enable_autolog_hparams": False},
    "no validation": {"validates": False},
    "all": {"resumes": True, "step": 1, "prefix": "step-2", "sub_dir": "sub"},
}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*The dirpath has changed")
@pytest.mark.parametrize(
    ("habit", "scheme"), [*((habit, "elastic") for habit in HABITS), ("all", "downpour"), ("all", "diloco")]
)
def test_the_report_ends_with_what_the_script_saw(tmp_path, habit, scheme):
    options = dict(HABITS[habit])
    if options.pop("resumes", False):
        train(tmp_path, scheme, 6, **options)
        options["ckpt_path"] = tmp_path / "saved_6/epoch=1.ckpt"
    ranks = train(tmp_path, scheme, 4, **options)
    tag = "val_loss" if options.get("validates", True) else "train_loss"
    loss = np.mean([rank["metrics"][tag] for rank in ranks])
    sent, received = np.mean([rank["traffic"] for rank in ranks], axis=0)

    [(label, run)] = (runs := read_runs([tmp_path / "logs"])).items()
    plot = curves.against_traffic(curves.accuracy_and_loss(runs)[1], runs)
    curve, unit = plot.curves[label], 1e3 if "kB" in plot.traffic else 1
    assert (curve["mean"].iloc[-1], curve["bytes"].iloc[-1] * unit) == pytest.approx((loss, sent + received))
    every = STEPS if tag == "val_loss" else 4
    assert curve["step"].tolist() == list(range(every - 1, 4 * STEPS, every))
    row = final_numbers(label, run)
    assert (row[tag], row["bytes_sent_per_rank"], row["updates"]) == pytest.approx((loss, sent, 4 * STEPS))
    drawn = {plot.name for plot in curves.network(runs) if plot.curves}
    assert {"traffic", "wait_seconds"} <= drawn
    assert ("consensus_distance" in drawn) == (scheme != "diloco")


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "first", "second"),
    [("gossip", "ab", "ab"), ("gossip", "aaa", "aa"), ("ddp", "aa", "aa"), ("ddp", "aaa", "aa")],
)
def test_a_resume_holds_for_shipped_scalars_and_for_ranks_that_do_not_return(tmp_path, kind, first, second):
    def train_on(disks, epochs, path=None):
        def script(rank):
            pl.utilities.rank_zero_only.rank = rank  # as on import
            pl.Trainer(
                strategy="ddp" if kind == "ddp" else ElasticGossipStrategy(),
                accelerator="cpu",
                devices=disks.count("a"),
                num_nodes=len(set(disks)),
                logger=RankTensorBoardLogger("logs", name=None, version=0),
                callbacks=[pl.callbacks.ModelCheckpoint(tmp_path / "saved", "{epoch}", save_top_k=-1)],
                log_every_n_steps=2,
                limit_train_batches=2,
                max_epochs=epochs,
                enable_progress_bar=False,
            ).fit(LogsLoss(), DataLoader(regression(), 4), ckpt_path=path)
            return rank

        assert None not in run_nodes(tmp_path, disks, script), logs_of(tmp_path, 0)

    train_on(first, 6)
    train_on(second, 3, tmp_path / "saved/epoch=1.ckpt")
    ranks = read_run(tmp_path / "a/logs/version_0").ranks
    steps = [frame[frame["tag"] == "epoch"]["step"].tolist() for frame in ranks.values()]
    assert steps == [[1, 3, 5], [1, 3, 5], [1, 3]][: len(first)]


@pytest.mark.long
@pytest.mark.parametrize("disks", ["aa", "ab"])
def test_only_a_run_on_several_hosts_has_a_time_ratio(tmp_path, disks):
    def script(rank):
        pl.utilities.rank_zero_only.rank = rank  # as on import
        socket.gethostname = lambda: disks[rank]  # in this rank's own process
        pl.Trainer(
            strategy=ElasticGossipStrategy(),
            accelerator="cpu",
            devices=disks.count("a"),
            num_nodes=len(set(disks)),
            logger=RankTensorBoardLogger("logs", name=None, version=0),
            log_every_n_steps=1,
            max_steps=2,
            enable_progress_bar=False,
        ).fit(LogsLoss(), DataLoader(regression(), 4))
        return rank

    assert None not in run_nodes(tmp_path, disks, script), logs_of(tmp_path, 0)
    write_run(tmp_path / "ddp", [{"train_loss": [(9, 1e9)]}], strategy={"class": "DDPStrategy"})
    write_report([tmp_path / "a/logs", tmp_path / "ddp"], tmp_path / "report")
    table = pd.read_csv(tmp_path / "report" / "groups.csv")
    assert table["update_ratio"][0] == 1 / 10
    assert ("time_ratio" in table) == (disks == "ab")
