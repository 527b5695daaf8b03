"""What a run on several nodes says about its gain over the fastest one alone."""

import logging
import os
import time
from collections import UserDict
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, regression
from helpers.forked_ranks import fork
from helpers.ports import free_port
from lightning.pytorch.loggers import TensorBoardLogger
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch.utils.data import DataLoader

from lightning_gossip import LocalSGDStrategy
from lightning_gossip.trainer import speedup
from lightning_gossip.trainer.speedup import KINDS, RankTimes, metrics_of, summary, with_misses


def test_the_three_lines_for_a_machine_of_two_ranks_and_one_of_one() -> None:
    pauses = {"validations": 15, "checkpoints": 5}
    near = RankTimes(0, 300, 75, {"steps": 75, "waiting": 5} | pauses)
    far = RankTimes(1, 900, 75, {"steps": 72, "waiting": 8} | pauses)
    assert speedup.summary(speedup.metrics_of([near, near, far])).splitlines() == [
        "Samples: node 0 40%, node 1 60%.",
        "Time on node 1: steps 72.0 s, waiting 8.0 s, validations 15.0 s, checkpoints 5.0 s.",
        "Speed: 15.0 samples/s, 1.20 times the 12.5 of node 1 alone (estimated).",
    ]


@pytest.mark.parametrize(
    ("batch", "samples"),
    [
        ((torch.zeros(5, 2), torch.zeros(5)), 5),
        (UserDict(names=["a"], scale=torch.tensor(1.0), input_ids=torch.zeros(3, 9)), 3),
        (["no", "tensor"], 1),
    ],
)
def test_samples_are_the_first_dimension_of_a_batch(batch: Any, samples: int) -> None:
    assert speedup.samples_in(batch) == samples


class Slow(Linear):
    def training_step(self, batch: Any, batch_idx: int) -> Any:
        time.sleep(0.1 if self.global_rank else 0.001)
        return super().training_step(batch, batch_idx)


@pytest.mark.forks
def test_a_run_that_waits_for_a_slow_machine_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(speedup, "FIRST_SECONDS", 0)
    port = free_port()

    def become(rank: int) -> None:
        os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), NODE_RANK=str(rank), LOCAL_RANK="0")
        for name in ("lightning_gossip", "lightning.pytorch"):
            logging.getLogger(name).addHandler(logging.FileHandler(tmp_path / "said.txt"))
        logging.getLogger("lightning.pytorch").setLevel(logging.INFO)
        options: dict[str, Any] = {"logger": TensorBoardLogger(tmp_path, version=0), "enable_progress_bar": False}
        trainer = pl.Trainer(
            accelerator="cpu", devices=1, num_nodes=2, strategy=LocalSGDStrategy(period=3), max_epochs=1, **options
        )
        trainer.fit(Slow(), DataLoader(regression(120), 4), DataLoader(regression(8), 4))

    assert fork(become, 2) == [0, 0]
    said = (tmp_path / "said.txt").read_text()
    assert said.count("Node 0 alone would be faster") == said.count("period='auto'") == 1
    assert said.index("alone would be faster") < said.index("Samples: node 0 50%, node 1 50%.")
    events = EventAccumulator(str(tmp_path / "lightning_logs" / "version_0")).Reload()
    logged = {tag.removeprefix("gain/"): events.Scalars(tag)[-1].value for tag in events.Tags()["scalars"]}
    assert logged["speedup"] < 1
    assert logged["seconds_waiting"] > logged["seconds_steps"] > 0
    assert min(logged["seconds_validations"], logged["seconds_checkpoints"]) > 0
    assert "round trips" not in said


@pytest.mark.parametrize("in_a_row", [0, 3])
def test_the_summary_names_skipped_exchanges_and_has_no_speedup_if_they_stopped(in_a_row):
    seconds = dict.fromkeys(KINDS, 1.0)
    ranks = [RankTimes(k, 1, 1, seconds, skipped=5 * k, failed_in_a_row=in_a_row * k) for k in range(2)]
    text = summary(with_misses(metrics_of(ranks), ranks))
    assert "Skipped exchanges: up to 5" in text
    assert ("times the" in text, "no speedup" in text) == (not in_a_row, bool(in_a_row))
