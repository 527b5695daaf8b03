"""Train on three workers of a running Ray; each notes its steps in the folder. Arguments: the folder and a case."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import lightning.pytorch as pl
import ray
import torch
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.lightning import RayLightningEnvironment, RayTrainReportCallback, prepare_trainer
from ray.train.torch import TorchTrainer
from torch.utils.data import DataLoader

import lightning_gossip
from lightning_gossip import ElasticGossipStrategy, LocalSGDStrategy

FOLDER, CASE = Path(sys.argv[1]), sys.argv[2]
SURVIVES = CASE in ("step", "report")


class Noting(pl.LightningModule):
    """Rank 1 is killed once in the second epoch: in a step, or between the save and Ray's report."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(8))

    def is_due(self):
        return self.current_epoch == 1 and not (FOLDER / "killed").exists()

    def die(self):
        if not SURVIVES:
            ray.train.get_all_reported_checkpoints()  # waits until Ray has registered the last one
        (FOLDER / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)

    def training_step(self, batch, batch_idx):
        with (FOLDER / f"steps_{self.global_rank}").open("a") as file:
            print(time.time(), self.global_step, file=file)
        if CASE in ("step", "restart") and self.global_rank == 1 and batch_idx == 10 and self.is_due():
            self.die()
        time.sleep(0.05)
        return -(self.global_rank + 1) * self.weight.sum()

    def on_train_epoch_end(self):
        if CASE == "report" and self.is_due():
            report = ray.train.report

            def late(*args, **kwargs):
                ray.train.report = report
                if self.global_rank == 1:
                    self.die()
                time.sleep(8)  # as after a slow save: Ray has reset its barrier by then
                report(*args, **kwargs)

            ray.train.report = late
        if SURVIVES and self.current_epoch > 2 and len(self.trainer.strategy.members) == 3:
            self.trainer.should_stop = True

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)

    def on_fit_end(self):
        (FOLDER / f"result_{self.global_rank}").write_text(str(self.weight.sum().item()))


def train(config):
    if SURVIVES:
        strategy, report = ElasticGossipStrategy(period=2, min_replicas=1), lightning_gossip.RayReportCallback()
    else:
        strategy, report = LocalSGDStrategy(period=config["period"]), RayTrainReportCallback()
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy=strategy,
        plugins=[RayLightningEnvironment()],
        callbacks=[report],
        max_epochs=200 if SURVIVES else 3,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    data = ray.train.get_dataset_shard("train").iter_torch_batches(batch_size=1) if CASE == "tune" else None
    last = None if SURVIVES else ray.train.get_checkpoint()
    path = last and f"{last.path}/checkpoint.ckpt"
    prepare_trainer(trainer).fit(Noting(), data or DataLoader(range(60)), ckpt_path=path)


def fit(config):
    result = TorchTrainer(
        train,
        train_loop_config=config,
        torch_config=lightning_gossip.RayReplicaConfig() if SURVIVES else None,
        scaling_config=ScalingConfig(num_workers=3, placement_strategy="SPREAD"),
        datasets={"train": ray.data.range(60)} if CASE == "tune" else None,
        run_config=RunConfig(storage_path=str(FOLDER / "runs"), failure_config=FailureConfig(max_failures=1)),
    ).fit()
    (FOLDER / "metrics").write_text(json.dumps(result.metrics))


if __name__ == "__main__":
    ray.init("auto")
    if CASE == "tune":
        from ray import tune

        run = tune.RunConfig(storage_path=str(FOLDER / "trials"))
        assert not tune.Tuner(fit, param_space={"period": tune.grid_search([4])}, run_config=run).fit().errors
    else:
        fit({"period": 4})
