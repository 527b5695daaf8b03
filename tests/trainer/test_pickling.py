"""User objects can be pickled and copied during training, and the result does not refer to this package."""

import copy
import io
import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.environments import LEAN
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.waiting import LIMIT
from lightning.fabric.plugins.environments import LightningEnvironment
from lightning.pytorch.callbacks import Callback, EMAWeightAveraging, ModelCheckpoint
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric, MetricCollection, MetricTracker

pytestmark = pytest.mark.forks


class Measured(Linear):
    """Has its metrics in its hyperparameters too, like the modules of pytorch-forecasting and chemprop."""

    def __init__(self, loss: Any = None, more: Any = None) -> None:
        super().__init__()
        self.loss = loss if loss is not None else MeanMetric()
        self.more = more if more is not None else MetricCollection({"mean": MeanMetric()})
        self.save_hyperparameters({"loss": self.loss, "more": self.more})

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.loss.update(float(self.global_rank))

    def collate(self, rows: Any) -> Any:
        return torch.utils.data.default_collate(rows)


def strategies() -> list[Any]:
    # imported here, because the process that loads this module cannot import the package
    from lightning_gossip import DownpourStrategy, ElasticGossipStrategy

    return [
        ElasticGossipStrategy(start_method="fork"),
        ElasticGossipStrategy(start_method="fork", evaluate="replica"),
        DownpourStrategy(start_method="fork"),
    ]


LOAD = """
import sys
sys.modules["lightning_gossip"] = None  # importing it fails
import torch
for path in sys.argv[1:]:
    torch.load(path, weights_only=False)
"""


class Writes(Callback):
    """Pickles and copies the module, its metrics and the callbacks in every hook where users may do so."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def on_validation_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        self.write(trainer, pl_module, "validation")

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        self.write(trainer, pl_module, "train")

    def write(self, trainer: Any, module: Any, when: str) -> None:
        file = io.BytesIO()
        torch.save(module, file)
        others = [callback for callback in trainer.callbacks if isinstance(callback, (ModelCheckpoint,))]
        data = file.getvalue() + pickle.dumps(others)
        assert b"lightning_gossip" not in data
        torch.save(module, self.folder / f"{when}_{trainer.global_rank}.pt")
        twin = copy.deepcopy(module)
        assert twin.loss is not module.loss
        loaded = pickle.loads(pickle.dumps(others))
        assert all(callback._monitor_candidates.__self__ is callback for callback in loaded)
        assert all(callback.on_train_batch_end.__self__ is callback for callback in loaded)
        metric = pickle.loads(pickle.dumps(module.loss))
        assert metric.dist_sync_fn is None
        assert metric.distributed_available_fn is type(metric)().distributed_available_fn


@pytest.mark.long
@pytest.mark.parametrize("number", range(3))
@pytest.mark.filterwarnings("ignore:Attribute .* is already saved")
@pytest.mark.launches
def test_modules_metrics_and_callbacks_can_be_pickled_during_training(tmp_path: Path, number: int) -> None:
    checkpoint = ModelCheckpoint(tmp_path / "saved", "last", monitor=None)
    by_steps = ModelCheckpoint(tmp_path / "by_steps", every_n_train_steps=5)
    fit(
        tmp_path, Measured(), strategies()[number], max_epochs=2, val=DataLoader(regression(), 8),
        callbacks=[Writes(tmp_path), EMAWeightAveraging(), checkpoint, by_steps], enable_checkpointing=True,
    )  # fmt: skip
    written = [str(tmp_path / f"{when}_{rank}.pt") for when in ("train", "validation") for rank in range(2)]
    paths = [str(tmp_path / "saved" / "last.ckpt"), *written]
    here = Path(__file__).parent
    environment = LEAN | {"PYTHONPATH": os.pathsep.join(map(str, (here, here.parent, LEAN["PYTHONPATH"])))}
    subprocess.run([sys.executable, "-c", LOAD, *paths], check=True, env=environment)


@pytest.mark.soak
@pytest.mark.launches
def test_a_spawned_loader_worker_can_use_a_method_of_the_module(tmp_path: Path) -> None:
    class Loads(Callback):
        def on_train_start(self, trainer: Any, pl_module: Any) -> None:
            loader = DataLoader(
                regression(8), 4, collate_fn=pl_module.collate, num_workers=1, multiprocessing_context="spawn"
            )
            trainer.callbacks[-1].seen["rows"] = sum(len(x) for x, _ in loader)

    ranks = fit(tmp_path, Measured(), strategies()[0], max_epochs=1, callbacks=[Loads()])
    assert [rank["rows"] for rank in ranks] == [8, 8]


@pytest.mark.filterwarnings("ignore:Attribute .* is already saved")
def test_metrics_copied_during_training_aggregate_over_all_ranks(tmp_path: Path) -> None:
    class Tracks(Measured):
        def __init__(self) -> None:
            super().__init__()
            self.tracker = MetricTracker(MeanMetric(), maximize=False)

        def on_validation_epoch_start(self) -> None:
            self.tracker.increment()  # makes a copy

        def validation_step(self, batch: Any, batch_idx: int) -> None:
            self.tracker.update(float(self.global_rank))

        def on_validation_epoch_end(self) -> None:
            recorded(self)["mean"] = float(self.tracker.compute())

    ranks = fit(tmp_path, Tracks(), strategies()[0], max_epochs=1, val=DataLoader(regression(), 8))
    assert [rank["mean"] for rank in ranks] == [0.5, 0.5]


def test_a_strategy_that_has_started_ranks_can_be_copied_and_pickled() -> None:
    from lightning_gossip import ElasticGossipStrategy
    from lightning_gossip.trainer.launch.launchers import ReplicaSubprocessLauncher

    strategy = ElasticGossipStrategy(period=8, cluster_environment=LightningEnvironment())
    strategy.parallel_devices = [torch.device("cpu")] * 2
    strategy._configure_launcher()
    launcher = strategy._launcher
    assert isinstance(launcher, ReplicaSubprocessLauncher)
    launcher.procs.append(subprocess.Popen(["true"]))  # as the launcher does for another rank
    try:
        twins: list[Any] = [copy.deepcopy(strategy), pickle.loads(pickle.dumps(strategy))]
        for twin in twins:
            assert twin.launcher.procs == []
            assert twin.launcher.report.__self__ is twin
        assert len(launcher.procs) == 1
    finally:
        launcher.procs[0].wait(LIMIT)


def without_wraps(hook):
    def logged(*args):
        return hook(*args)

    return logged


class CopiesTrainer(Callback):
    """Loads a pickle of the Trainer, as a DataLoader worker does whose dataset or function refers to it."""

    def on_train_batch_end(self, trainer, pl_module, *_):
        twin = pickle.loads(pickle.dumps(trainer))
        loop = twin.fit_loop.epoch_loop.val_loop
        assert loop.run.__self__ is loop
        assert twin.save_checkpoint.__self__ is twin

    def on_validation_epoch_end(self, trainer, pl_module):
        self.on_train_batch_end(trainer, pl_module)

    @without_wraps
    def on_exception(self, *_):
        pass


@pytest.mark.cases("LocalSGD-arguments0")
@pytest.mark.parametrize(
    ("kind", "arguments"),
    [
        ("LocalSGD", {}),
        ("DiLoCo", {"period": "auto", "min_replicas": 1}),
        ("ElasticGossip", {"asynchronous": True}),
        ("Downpour", {}),
    ],
)
def test_a_trainer_that_is_pickled_during_fit_loads(tmp_path, kind, arguments):
    import lightning_gossip

    strategy = getattr(lightning_gossip, f"{kind}Strategy")(start_method="fork", **arguments)
    fit(
        tmp_path, Linear(), strategy, val=DataLoader(regression(), 8), callbacks=[CopiesTrainer()],
        enable_checkpointing=True, max_epochs=2,
    )  # fmt: skip
