"""Logs, metrics and predictions are complete after a rank is lost, or there is an error."""

import os
import signal

import pytest
import torch
from lightning.pytorch.callbacks import Callback
from lightning.pytorch.loggers import MLFlowLogger
from preemption import Preemption, run_preempted
from realistic import HELD_OUT, Classifier, Script, held_out, logged
from torchmetrics.classification import BinaryAUROC

pytestmark = [pytest.mark.forks, pytest.mark.faults, pytest.mark.long]

ALL_INDICES = sum(range(HELD_OUT))


@pytest.mark.parametrize("returns", [None, 3])
def test_the_csv_file_has_the_full_history(tmp_path, returns):
    outcome = run_preempted(tmp_path, Script(epochs=4), Preemption(0, "on_train_batch_end", 2, returns))
    assert [epoch for epoch, _ in logged(tmp_path, "val_loss")] == [0, 1, 2, 3]
    steps = outcome.events("epoch")[-1]["step"]
    assert [step for step, _ in logged(tmp_path, "train_loss", "step")] == list(range(1, steps, 2))
    assert len(logged(tmp_path, "test_loss")) == 1


@pytest.mark.parametrize("hook", ["setup", "on_fit_start", "on_train_start"])
def test_hyperparameters_are_logged_if_rank_zero_fails_at_the_start(tmp_path, hook):
    run_preempted(tmp_path, Script(epochs=1), Preemption(0, hook))
    assert [file.read_text() for file in tmp_path.glob("*/*/hparams.yaml")] == ["lr: 0.05\n"] * 2


def test_mlflow_has_one_finished_run(tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    mlflow, uri = pytest.importorskip("mlflow"), f"file:{tmp_path / 'mlruns'}"
    client = mlflow.MlflowClient(uri)

    def script(node):
        trainer = Script().trainer(node, logger=MLFlowLogger("failover", tracking_uri=uri))
        trainer.fit(model := Classifier(), Script().loader(), held_out())
        trainer.test(model, held_out())

    outcome = run_preempted(tmp_path, script, Preemption(0, "on_train_batch_end", 1, returns=2))
    runs = client.search_runs([client.get_experiment_by_name("failover").experiment_id])
    assert [run.info.status for run in runs] == ["FINISHED"]
    assert [len(client.get_metric_history(runs[0].info.run_id, name)) for name in ("val_loss", "test_loss")] == [3, 1]
    assert outcome.finished == [0, 1, 2]


class Journal(Callback):
    def on_fit_start(self, trainer, pl_module):
        if trainer.is_global_zero:
            self.file = open(f"{trainer.default_root_dir}/journal.txt", "w", buffering=1)  # noqa: SIM115

    def on_train_epoch_end(self, trainer, pl_module):
        if trainer.is_global_zero:
            self.file.write(f"epoch {trainer.current_epoch}\n")


def test_a_callback_that_fails_on_the_successor_stops_the_run_once(tmp_path):
    def script(node):
        Script().trainer(node, Journal()).fit(Classifier(), Script().loader(), held_out())

    outcome = run_preempted(tmp_path, script, Preemption(0, "on_train_batch_end", 1))
    for rank in (1, 2):
        assert "`Journal.on_train_epoch_end` raised AttributeError" in outcome.errors[rank]
        assert "when it is first used" in outcome.errors[rank]
    assert "takes over" not in outcome.printed(2)
    assert (tmp_path / "journal.txt").read_text() == "epoch 0\n"
    saved = [torch.load(file)["global_step"] for file in tmp_path.rglob("*emergency-*.ckpt")]
    assert max(saved) > outcome.events("epoch", epoch=0)[0]["step"]


@pytest.mark.parametrize(("call", "stage"), [("validate", "validation"), ("test", "test"), ("predict", "predict")])
def test_an_evaluation_that_loses_a_rank_raises_and_can_be_repeated(tmp_path, call, stage):
    def script(node):
        evaluate, model = getattr(Script().trainer(node), call), Classifier()
        try:
            evaluate(model, held_out())
        except RuntimeError as error:
            node.record("caught", text=str(error))
        results = evaluate(model, held_out())
        if call == "predict":
            node.record("predicted", samples=torch.cat([indices for indices, _ in results]).tolist())

    outcome = run_preempted(tmp_path, script, Preemption(0, f"on_{stage}_batch_end"))
    assert [f"Rank 0 was lost during `{call}`" in event["text"] for event in outcome.events("caught")] == [True] * 2
    assert outcome.finished == [1, 2], outcome.errors
    assert "no process came" not in outcome.printed(1)
    if call == "predict":
        assert sorted(each for event in outcome.events("predicted") for each in event["samples"]) == [*range(HELD_OUT)]
    else:
        assert logged(tmp_path, "test_indices" if call == "test" else "val_indices") == [(0, ALL_INDICES)]


def test_a_validation_in_fit_that_loses_a_rank_is_repeated(tmp_path):
    run_preempted(tmp_path, Script(epochs=2), Preemption(2, "on_validation_batch_end", 1))
    assert logged(tmp_path, "val_indices") == [(0, ALL_INDICES), (1, ALL_INDICES)]


class UnpairedSamples(BinaryAUROC):
    def compute(self):
        return torch.tensor(float(len(self.preds) - len(self.target)))


class DiesBetweenTwoStates(Callback):
    def on_train_start(self, trainer, pl_module):
        gather = pl_module.auroc.dist_sync_fn

        def gather_and_die(state, group):
            gather(state, group)
            os.kill(os.getpid(), signal.SIGKILL)

        if trainer.global_rank == 2:
            pl_module.auroc.dist_sync_fn = gather_and_die


def test_all_states_of_a_metric_come_from_the_same_ranks(tmp_path):
    def script(node):
        trainer, model = Script(epochs=1).trainer(node, DiesBetweenTwoStates()), Classifier()
        model.auroc = UnpairedSamples()
        trainer.fit(model, Script().loader(), held_out())

    outcome = run_preempted(tmp_path, script, Preemption(2, "never"))
    assert outcome.finished == [0, 1], outcome.errors
    assert logged(tmp_path, "train_auroc") == [(0, 0)]
