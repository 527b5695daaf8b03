"""Each number of a report has the label of the model that was evaluated."""

from dataclasses import replace

import lightning.pytorch as pl
import numpy as np
import pandas as pd
import pytest
from helpers.forked_fit import Linear, regression
from helpers.own_nodes import logs_of, run_nodes
from torch.utils.data import DataLoader

from lightning_gossip import ElasticGossipStrategy, GossipMonitor, RankTensorBoardLogger
from lightning_gossip.tools.event_files import read_run
from lightning_gossip.tools.report import curves
from lightning_gossip.tools.report.command import read_runs, write_report

pytestmark = pytest.mark.forks

LOADER = DataLoader(regression(), 4)


@pytest.fixture(autouse=True)
def _as_a_script(monkeypatch):
    monkeypatch.setenv("LIGHTNING_GOSSIP_RUN_FOLDERS", "{}")  # restored afterwards


def trainer_of(folder, start_method="popen", **arguments):
    return pl.Trainer(
        strategy=ElasticGossipStrategy(alpha=0.05, evaluate="replica", start_method=start_method),
        accelerator="cpu",
        devices=2,
        max_epochs=2,
        logger=RankTensorBoardLogger(folder / "logs", name=""),
        callbacks=[GossipMonitor(every_n_steps=3)],
        enable_progress_bar=False,
        enable_model_summary=False,
        **arguments,
    )


def table_of(folder):
    write_report([folder / "logs"], folder / "report")
    return pd.read_csv(folder / "report" / "summary.csv").set_index("evaluated")


def test_the_replicas_and_their_adopted_consensus_get_a_row_each(tmp_path):
    def body(rank):
        trainer = trainer_of(tmp_path)
        module = Linear()
        trainer.fit(module, LOADER, LOADER)
        seen = {"val_replica": trainer.callback_metrics["val_loss"].item()}
        seen["test_replica"] = trainer.test(module, LOADER, verbose=False)[0]["test_loss"]
        trainer.strategy.adopt_consensus()
        seen["test_consensus"] = trainer.test(module, LOADER, verbose=False)[0]["test_loss"]
        seen["val_consensus"] = trainer.validate(module, LOADER, verbose=False)[0]["val_loss"]
        return seen

    ranks = run_nodes(tmp_path, "aa", body)
    assert None not in ranks, logs_of(tmp_path, ranks.index(None))
    seen = pd.DataFrame(ranks).mean()
    assert seen["test_replica"] != pytest.approx(seen["test_consensus"], rel=1e-4)
    table = table_of(tmp_path)
    assert table["test_loss"].to_dict() == pytest.approx(
        {"replica": seen["test_replica"], "consensus": seen["test_consensus"]}
    )
    assert table["val_loss"].to_dict() == pytest.approx(
        {"replica": seen["val_replica"], "consensus": seen["val_consensus"]}
    )
    assert table["updates"].tolist() == [12, 12]

    runs = read_runs([tmp_path / "logs"])
    [label] = runs
    plot = next(plot for plot in curves.accuracy_and_loss(runs) if plot.name == "loss")
    assert plot.subjects[label] == "replicas"
    assert plot.curves[label]["step"].tolist() == [5, 11]
    assert plot.consensus[label]["mean"].tolist() == pytest.approx([seen["val_consensus"]])

    last = read_run(tmp_path / "logs" / "version_0").last("test_loss")
    assert last == pytest.approx([seen["test_consensus"]] * 2)


@pytest.mark.cases("False")
@pytest.mark.parametrize("autolog", [True, False])
def test_a_checkpoint_and_the_replica_of_a_forked_fit_have_their_own_labels(tmp_path, autolog):
    trainer = trainer_of(tmp_path, "fork", enable_autolog_hparams=autolog)
    module = Linear()
    trainer.fit(module, LOADER, LOADER)
    [saved] = trainer.test(module, LOADER, ckpt_path="best", verbose=False)
    trainer.strategy.options = replace(trainer.strategy.options, evaluate="consensus")  # all ranks get rank 0's
    trainer.test(module, LOADER, verbose=False)
    x, y = LOADER.dataset.tensors
    first = (module.layer(x).squeeze(1) - y).square().mean().item()
    expected = {"replica": np.nan, "first replica": first, "consensus": saved["test_loss"]}
    assert table_of(tmp_path)["test_loss"].to_dict() == pytest.approx(expected, nan_ok=True)
