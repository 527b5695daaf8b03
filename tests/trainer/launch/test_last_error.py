"""The exception that leaves the Trainer is the cause of the failure, and not an error of the cleanup after it."""

import os
import signal

import lightning.pytorch as pl
import pytest
from helpers.forked_fit import Linear, regression
from helpers.forked_ranks import run_processes
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.utilities import CombinedLoader
from torch.utils.data import DataLoader

from lightning_gossip import LocalSGDStrategy

pytestmark = pytest.mark.forks


class Unreadable(DataLoader):
    def __iter__(self):
        raise OSError("the cause")


class Failing(Linear):
    def training_step(self, batch, batch_idx):
        raise OSError("the cause")


class BrokenDevice(Failing):
    def cpu(self):
        raise RuntimeError("a consequence")


class BrokenLogger(CSVLogger):
    def finalize(self, status):
        raise RuntimeError("a consequence")


def make_trainer(folder, rank, ranks, logger=CSVLogger, **options):
    os.environ["LOCAL_RANK"] = str(rank)
    strategy = LocalSGDStrategy(**options)
    return pl.Trainer(accelerator="cpu", devices=ranks, strategy=strategy, max_epochs=1, logger=logger(folder))


@pytest.mark.cases("fit")
@pytest.mark.parametrize("stage", ["fit", "sanity-check", "validate", "test"])
def test_a_dataloader_that_cannot_be_iterated(tmp_path, caplog, stage):
    def body(rank):
        trainer, handler = make_trainer(tmp_path, rank, 1), signal.getsignal(signal.SIGTERM)
        method, loaders = ("fit", [DataLoader(regression())]) if stage == "sanity-check" else (stage, [])
        with pytest.raises(OSError, match="the cause"):
            getattr(trainer, method)(Linear(), *loaders, CombinedLoader(Unreadable(regression()), "min_size"))
        assert "cleaning up" not in caplog.text
        assert signal.getsignal(signal.SIGTERM) == handler, "the teardown has run to its end"

    run_processes(tmp_path, 1, body)


@pytest.mark.cases("BrokenDevice-CSVLogger")
@pytest.mark.parametrize(("module", "logger"), [(BrokenDevice, CSVLogger), (Failing, BrokenLogger)])
def test_an_error_of_the_cleanup_is_only_logged(tmp_path, caplog, module, logger):
    def body(rank):
        trainer = make_trainer(tmp_path, rank, 1, logger)
        with pytest.raises(OSError, match="the cause"):
            trainer.fit(module(), DataLoader(regression()))
        assert "a consequence" in caplog.text
        assert trainer.strategy.current_run is None
        assert "_teardown" not in vars(trainer)
        assert "finalize" not in vars(trainer.logger)

    run_processes(tmp_path, 1, body)


@pytest.mark.long
def test_every_rank_ends_with_the_cause_when_datasets_differ(tmp_path):
    def body(rank):
        trainer = make_trainer(tmp_path, rank, 2, period="auto", load_balancing=True)
        with pytest.raises(RuntimeError, match="different batches"):
            trainer.fit(Linear(), DataLoader(regression(48 + 8 * rank), 4))

    run_processes(tmp_path, 2, body)
