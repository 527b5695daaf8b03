"""benchmarks/text: row ids, bytes, summaries of curves, and a training with two ranks."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from helpers.waiting import LIMIT

from benchmarks import ROOT
from benchmarks.shared.rows import append, read
from benchmarks.text.links import means, reduced, ring
from benchmarks.text.report import Curve, against_diloco, load, payload, table, tried
from benchmarks.text.schemes import OUTER, POST_LOCAL_START, POWERSGD_START, ROWS, Choice, Row, chosen
from benchmarks.text.training import Setting
from lightning_gossip import DiLoCoStrategy, ElasticGossipStrategy

SETTING = Setting("nano", 200, 64, 64, seed=0)


def curve(row: Row, loss: Sequence[float], mb_sent: float = 1.0) -> Curve:
    updates = np.arange(len(loss), dtype=float)
    sent = np.linspace(0, mb_sent, len(loss))
    return Curve(row, 0, updates, np.array(loss), sent, [loss[-1]] * row.ranks, 0.0)


def test_row_ids_and_titles() -> None:
    assert {"ddp", "diloco-25", "elastic-outer-100", "diloco-25@8", "powersgd-4"} <= set(ROWS)
    assert [ROWS[name].id for name in ROWS] == list(ROWS)
    assert ROWS["elastic-outer-25@8"].title == "elastic gossip, outer step, period 25, 8 ranks"


def test_strategies_use_the_chosen_settings() -> None:
    choice = Choice(0.01, 0.6, 0.8, "ring")
    diloco, elastic, apart = (ROWS[f"{name}-25"].strategy(3, choice) for name in OUTER)
    assert isinstance(diloco, DiLoCoStrategy)
    assert isinstance(elastic, ElasticGossipStrategy)
    assert isinstance(apart, ElasticGossipStrategy)
    assert (elastic.hyperparameters["asynchronous"], apart.hyperparameters["asynchronous"]) == (False, True)
    for strategy in (diloco, elastic, apart):
        assert {"outer_lr": 0.6, "outer_momentum": 0.8}.items() <= strategy.hyperparameters.items()
    plain = ROWS["elastic-25"].strategy(3, choice)
    assert isinstance(plain, ElasticGossipStrategy)
    assert plain.outer is None
    assert chosen("diloco", "nano", 0, lr=0.5, outer_lr=None) == replace(chosen("diloco", "nano", 0), lr=0.5)
    assert chosen("powersgd-1", "nano", 600) == chosen("powersgd-4", "nano", 600) != chosen("ddp", "nano", 600)
    assert chosen("diloco", "micro", 600) == replace(chosen("diloco", "nano", 600), lr=3e-3)
    assert chosen("ddp", "micro", 600) == chosen("ddp", "nano", 600)


def test_bytes_reduced_by_ddp() -> None:
    assert ring(4) == 1.5
    assert reduced(Row("ddp"), 600, 10.0, 0.0) == 6000
    assert reduced(Row("powersgd-1"), 600, 10.0, 7.0) == POWERSGD_START * 10 + 7
    # gradients of 99 updates, and means after update 100, 125, ..., 600
    row = Row("post-local", 25)
    assert [means(row, updates) for updates in (0, 99, 100, 124, 125, 600)] == [0, 0, 1, 1, 2, 21]
    assert reduced(row, 600, 10.0, 0.0) == (POST_LOCAL_START - 1 + 21) * 10


def test_the_table_compares_seed_by_seed() -> None:
    curves = {
        "ddp": [curve(Row("ddp"), [4.0, 2.0], mb_sent=100)],
        "diloco-25": [curve(Row("diloco", 25), [4.0, 2.05], mb_sent=6)],
        "elastic-outer-25": [curve(Row("elastic-outer", 25), [4.0, 2.0705], mb_sent=4)],
    }
    _, _, ddp, diloco, elastic = table(curves).splitlines()
    assert "| +0.0 % |" in ddp
    assert "| +2.5 % |" in diloco
    assert "| 6 | 0.0600 |" in diloco
    assert elastic.endswith("| 4 | 0.0400 |")
    [line] = against_diloco(curves)
    assert line == "elastic gossip, outer step, period 25: +1.00 % of DiLoCo's loss, 0.667 of its bytes"


def test_complete_trainings_are_loaded(tmp_path: Path) -> None:
    key = SETTING.key(ROWS["ddp"], Choice(0.003))
    choices = {"ddp": Choice(0.003), "diloco-25": Choice(0.003)}
    looks = [
        {"updates": u, "loss": loss, "replicas": "2.5 2.5", "distance": 0.0, "mb_sent": u / 10}
        for u, loss in ((0, 5.0), (100, 3.0), (100, 3.0), (200, 2.5))  # an interrupted run wrote one twice
    ]
    append(tmp_path / "text_curves.csv", [key | look for look in looks])
    assert load(tmp_path, SETTING, choices, [0]) == {}  # only a complete training has a row
    append(tmp_path / "text.csv", [key | {"loss": 2.5, "distance": 0.0}])
    [own] = load(tmp_path, SETTING, choices, [0, 1])["ddp"]
    assert own.updates.tolist() == [0, 100, 200]
    assert own.replicas == [2.5, 2.5]
    assert tried(tmp_path, SETTING).count("\n") == 1  # one learning rate alone allows no comparison
    append(tmp_path / "text.csv", [key | {"lr": 0.001, "loss": 2.6, "distance": 0.0}])
    assert "| DDP |  | 2.600 | 2.500 |" in tried(tmp_path, SETTING)


@pytest.mark.soak
@pytest.mark.processes
def test_a_stored_training_is_not_repeated(tmp_path: Path) -> None:
    line = [
        sys.executable,
        "-m",
        "benchmarks.text",
        "--rows",
        "elastic-outer-25",
        "--seeds",
        "0",
        "--out",
        str(tmp_path),
    ]
    line += ["--after", "0", "--steps", "100", "--batch", "4", "--context", "16"]
    for _ in range(2):
        subprocess.run(line, cwd=ROOT, check=True, timeout=2 * LIMIT)
    [row] = read(tmp_path / "text.csv")
    points = read(tmp_path / "text_curves.csv")
    assert [int(point["updates"]) for point in points] == [0, 50, 100]
    assert float(points[0]["loss"]) > float(row["loss"]) == float(points[-1]["loss"]) > 0
    assert len(points[-1]["replicas"].split()) == 4
    # two ranks of each pair send all parameters in each of four rounds
    assert float(row["mb_sent"]) == pytest.approx(4 * payload("nano") / 1e6, rel=1e-4)
    shown = subprocess.run([*line, "--table"], cwd=ROOT, check=True, timeout=LIMIT, capture_output=True, text=True)
    assert "elastic gossip, outer step, period 25" in shown.stdout
