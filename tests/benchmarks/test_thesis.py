"""benchmarks/thesis: row ids, result files checked claims, figures, and a short run on generated data."""

import csv
import subprocess
import sys
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import torch
from helpers.environments import WITH_EXTRAS
from helpers.fake_images import idx_files
from helpers.waiting import LIMIT
from torch.utils.tensorboard import SummaryWriter

from benchmarks import RESULTS, ROOT
from benchmarks.thesis import __main__ as thesis
from benchmarks.thesis.checks import RATES, check
from benchmarks.thesis.figures import FIGURES, figure
from benchmarks.thesis.plots import describe, draw
from benchmarks.thesis.progress import Progress
from benchmarks.thesis.results import (
    COLUMNS,
    CURVE_COLUMNS,
    Results,
    add,
    finished,
    load,
    read_curve,
)
from benchmarks.thesis.rows import EXPERIMENTS, METHODS, TABLES, parse
from benchmarks.thesis.table import as_markdown, published

pytestmark = pytest.mark.processes

REFERENCES = sorted(RESULTS.glob("reference_thesis_*.csv"))


def lines_of(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(line for line in file.read_text().splitlines() if not line.startswith("#")))


@pytest.mark.parametrize("file", REFERENCES, ids=lambda file: file.stem)
def test_row_ids_match_the_published_tables(file: Path) -> None:
    lines = lines_of(file)
    assert len(lines) > 8
    for line in lines:
        row = parse(line["id"])
        assert METHODS[row.method][0] == line["method"]
        assert (row.workers, row.period) == (int(line["workers"]), int(line["period"] or 1))
        assert (row.probability or 0) == float(line["probability"] or 0)
        assert row.alpha == (float(line["alpha"]) if line["alpha"] else None)


@pytest.mark.parametrize(
    "row_id", ["EG-4", "GS-4-0.3", "GS-4-0.125-0.5", "AR-4-0.125", "EG-4-0.125-1.5", "XX-4", "OM-4-0.125", "EG-0-0.5"]
)
def test_invalid_ids_are_refused(row_id: str) -> None:
    with pytest.raises(ValueError, match=row_id):
        parse(row_id)


def test_tables_hold_rows_and_known_experiments() -> None:
    for experiment, ids in TABLES.values():
        assert experiment in EXPERIMENTS
        assert len({parse(row_id) for row_id in ids}) == len(ids) > 0


def result(row_id: str, mean: float, consensus: float, seed: int = 1234) -> dict[str, Any]:
    known = {"id": row_id, "seed": seed, "epochs": 100, "mean_over_ranks": mean, "consensus_test_accuracy": consensus}
    return dict.fromkeys(COLUMNS, 0) | known


def test_rows_are_added_once_each_with_their_curves(tmp_path: Path) -> None:
    def curve(row: dict[str, Any], value: float) -> list[dict[str, Any]]:
        return [{name: row.get(name, value) for name in CURVE_COLUMNS} for _ in range(2)]

    rows = [result("EG-4-0.031", 0.5, 0.5), result("EG-4-0.031", 0.6, 0.6, seed=1235), result("EG-4-0.031", 0.7, 0.7)]
    for row in rows:
        add(tmp_path, "mnist", row, curve(row, row["mean_over_ranks"]))
    results = load(tmp_path, "mnist", "thesis_mnist")
    assert finished(tmp_path, "mnist") == {("EG-4-0.031", 1234, 100), ("EG-4-0.031", 1235, 100)}
    assert results.rows["mean_over_ranks"].tolist() == [0.6, 0.7]
    assert results.curves["mean"].tolist() == [0.6, 0.6, 0.7, 0.7]
    assert sorted(file.name for file in tmp_path.iterdir()) == ["thesis_mnist.csv", "thesis_mnist_curves.csv"]


def test_curves_are_read_from_event_files_that_a_kill_truncated(tmp_path: Path) -> None:
    for rank, accuracy in enumerate((0.25, 0.75)):
        writer = SummaryWriter(str(tmp_path / f"rank_{rank}"))
        for step in (399, 799):
            writer.add_scalar("val_accuracy", accuracy, step)
            writer.add_scalar("gossip/bytes_sent", 10 * (step + 1), step)
        writer.close()
    key = ("EG-4-0.031", 1234, 2)
    whole = read_curve(tmp_path, key, 0)
    [torn] = (tmp_path / "rank_1").iterdir()
    with torn.open("ab") as file:
        file.write(b"\x18\x00\x00\x00half")
    assert read_curve(tmp_path, key, 0) == whole
    assert [[*line.values()][3:] for line in whole] == [[400, 0.5, 0.25, 0.75, 4000], [800, 0.5, 0.25, 0.75, 8000]]


def outcomes(changes: dict[str, float]) -> list[bool | None]:
    """Return the checks of the published numbers themselves, after adding ``changes`` (points) to the means of rows."""
    reference = load(Path("none"), "mnist", "thesis_mnist")
    ids = ["AR-4", "NC-4", *(f"{method}-4-{rate}" for method in ("EG", "GS") for rate in RATES)]
    figures = {row_id: published(reference, row_id) for row_id in ids}
    rows = [result(i, mean + changes.get(i, 0.0) / 100, consensus) for i, (mean, consensus) in figures.items()]
    for seed, sign in ((1235, 1), (1236, -1)):
        rows += [result(i, figures[i][0] + sign * 1e-4, 0.9, seed) for i in ("EG-4-0.031", "GS-4-0.031")]
    rows = [row for row in rows if changes.get(row["id"]) != float("inf")]
    return [o.holds for o in check(Results(pd.DataFrame(rows), reference.curves, reference.reference), 100)]


def test_claims_hold_for_the_published_numbers_and_fail_for_worse_ones() -> None:
    assert outcomes({}) == [True] * 5
    assert outcomes({"EG-4-0.031": -0.4}) == [True] * 5
    assert outcomes({"EG-4-0.031": -0.4, "GS-4-0.125": 0.4})[0] is False
    assert outcomes({"EG-4-0.031": -0.5})[1] is False
    assert outcomes({"AR-4": 0.25})[2] is False
    assert outcomes({"NC-4": -0.55})[3] is False
    assert outcomes({"EG-4-0.002": -0.4, "EG-4-0.125": -0.4})[4] is False
    assert outcomes({"GS-4-0.008": float("inf")}) == [None, None, True, True, None]


def test_tables_mention_the_thesis_only_next_to_its_numbers() -> None:
    for name, cells in (("mnist", 9), ("cifar10_alexnet", 5)):
        experiment = EXPERIMENTS[name]
        known = load(Path("none"), name, experiment.reference)
        rows = pd.DataFrame([result("AR-4", 0.9, 0.9) | {"epochs": experiment.epochs}])
        text = as_markdown(experiment, Results(rows, known.curves, known.reference))
        lines = [line for line in text.splitlines() if line.startswith("|")]
        assert [line.count("|") - 1 for line in lines] == [cells] * 3
        assert ("thesis" in text) == (cells == 9)


def test_the_narrow_resnet_has_the_nine_rows_and_is_compared_by_distances_to_all_reduce() -> None:
    name, ids = TABLES["cifar10-resnet18-width8-w4"]
    results = load(RESULTS, "cifar10_resnet18", "thesis_cifar10")  # EG-4-0.031, with 88.17 and 88.53 %
    assert sorted(ids) == sorted(results.reference.index)
    assert "| 88.53 | – | – | -0.71 | -0.54 |" in as_markdown(EXPERIMENTS[name], results)
    all_reduce = {"id": "AR-4", "mean_over_ranks": 0.90175, "consensus_test_accuracy": 0.9}
    results.rows.loc[1] = dict(results.rows.loc[0]) | all_reduce
    assert "| 88.53 | -2.00 | -1.47 | -0.71 | -0.54 |" in as_markdown(EXPERIMENTS[name], results)


def test_plots_of_the_narrow_resnet_show_distances_and_not_the_thesis_accuracies(tmp_path, monkeypatch) -> None:
    pictures = {}
    monkeypatch.setattr("benchmarks.shared.plots.draw", pictures.update)
    results = load(RESULTS, "cifar10_resnet18", "thesis_cifar10")  # EG-4-0.031, with 88.17 and 88.53 %
    draw(EXPERIMENTS["cifar10_resnet18_width8"], results, tmp_path)
    table, evolution = (pictures[tmp_path / f"thesis_cifar10_resnet18_width8_{n}.png"] for n in ("table", "evolution"))
    assert max(y for line in evolution().axes[0].lines for y in line.get_ydata()) < 91.2  # the thesis has 91.22 %
    assert table() is None  # all-reduce has not run
    results.rows.loc[1] = dict(results.rows.loc[0]) | {"id": "AR-4", "mean_over_ranks": 0.90175}
    points = [line.get_ydata()[0] for line in table().axes[0].lines]
    assert points == pytest.approx([-2.0, -1.645, -0.71, -0.54], abs=0.006)


def test_the_tables_cover_every_row_of_the_figures() -> None:
    drawn = {row_id for panels in FIGURES.values() for panel in panels.values() for row_id in panel.ids}
    assert drawn <= {row_id for name, ids in TABLES.values() if name == "mnist" for row_id in ids}
    assert drawn <= set(load(RESULTS, "mnist", "thesis_mnist").reference.index)
    assert (len(FIGURES["pairs"]), len(FIGURES["alpha"])) == (7, 3)


def test_a_figure_names_the_rows_that_have_not_run() -> None:
    stored = load(RESULTS, "mnist", "thesis_mnist")
    one = Results(stored.rows, stored.curve(("EG-4-0.125", 1234, 100)), stored.reference)
    first = figure(one, FIGURES["pairs"]).axes[0]
    assert {line.get_label(): len(line.get_xdata()) for line in first.lines} == {
        "elastic gossip": 100,
        "gossiping SGD: not run": 0,
    }
    assert figure(one, FIGURES["alpha"]) is None


@pytest.mark.parametrize("name", ["all", "bytes"])
def test_runs_on_any_number_of_ranks_are_drawn_and_can_be_told_apart(name, tmp_path, monkeypatch) -> None:
    pictures = {}
    monkeypatch.setattr("benchmarks.shared.plots.draw", pictures.update)
    draw(EXPERIMENTS["mnist"], load(RESULTS, "mnist", "thesis_mnist"), tmp_path)
    panels = pictures[tmp_path / f"thesis_mnist_{name}.png"]().axes
    assert [axes.get_title() for axes in panels] == ["4 ranks", "8 ranks"]
    for axes in panels:
        assert len({line.get_label() for line in axes.lines}) == len(axes.lines) > 1


@pytest.mark.parametrize(
    ("ids", "title", "labels"),
    [
        (["EG-4-0.125", "NC-8"], "", ["elastic gossip, 4 ranks, p = 1/8", "no communication, 8 ranks"]),
        (["EG-4-0.031-0.25", "EG-4-0.031"], "elastic gossip, 4 ranks, p = 1/32", ["α = 0.25", "α = 0.5"]),
        (["GS-4-tau8d7", "GS-4-0.125"], "gossiping SGD, 4 ranks", ["period 8, delay 7", "p = 1/8"]),
        (["AR-1"], "all-reduce, 1 rank", ["all-reduce"]),
    ],
)
def test_shared_settings_form_the_title_and_the_others_the_labels(ids, title, labels) -> None:
    assert describe([parse(row_id) for row_id in ids]) == (title, labels)


def test_the_remaining_time_counts_start_up_once_per_run_and_ignores_an_earlier_attempt(tmp_path, capsys) -> None:
    line, log, now = "epoch {}/5: val_accuracy 0.9000, val_loss 0.3 (rank 0)\n", tmp_path / "log", [0]
    log.write_text(line.format(1))
    show = Progress(runs=2, epochs=5, now=lambda: now[0]).follow("AR-4", log)
    for epoch, now[0] in ((2, 180), (3, 240)):
        log.write_text(log.read_text() + line.format(epoch))
        show()
        show()
    assert capsys.readouterr().out.splitlines() == [
        "[1/2] AR-4, epoch 2/5: val_accuracy 0.9000",
        "[1/2] AR-4, epoch 3/5: val_accuracy 0.9000, about 9 min left",  # 2 epochs, then 3 + 4 minutes
    ]


@pytest.fixture
def benchmark(tmp_path, monkeypatch, capsys):
    """A function that runs the benchmark with its results in ``tmp_path / "own"``, and returns its output."""
    monkeypatch.setattr(thesis.signal, "signal", lambda *_: None)

    def run(*options):
        monkeypatch.setattr(sys, "argv", ["thesis", "--results-dir", str(tmp_path / "own"), *map(str, options)])
        thesis.main()
        return capsys.readouterr().out

    return run


@pytest.mark.long
@pytest.mark.launches
def test_the_short_table_trains_on_generated_data_and_ends_with_a_plot(tmp_path, monkeypatch, benchmark) -> None:
    idx_files(tmp_path, train=8800 + 256)
    monkeypatch.setitem(TABLES, "mnist-short", ("mnist", ["NC-1"]))
    options = ("--table", "mnist-short", "--epochs", 1, "--data-dir", tmp_path)
    printed = benchmark(*options)
    assert "[1/1] NC-1, epoch 1/1: val_accuracy 0." in printed
    assert Path(printed.splitlines()[-1]).read_bytes().startswith(b"\x89PNG")
    assert load(tmp_path / "own", "mnist", None).rows["updates"].tolist() == [2]
    monkeypatch.setattr("benchmarks.shared.results_dir._STARTED", float("inf"))  # as for a later command
    assert "To measure again, pass a new folder" in benchmark(*options)


def test_without_a_network_it_says_which_files_to_put_where(tmp_path, monkeypatch, benchmark) -> None:
    def unreachable(*_, **__):
        raise OSError("no route")

    monkeypatch.setattr("common.image_data.CACHE", tmp_path)
    monkeypatch.setattr("common.image_data.Source.dataset", unreachable)
    with pytest.raises(SystemExit, match=r"(?s)MNIST.raw.*put the unpacked files train-images-idx3-ubyte, .* there"):
        benchmark("--table", "mnist-short")


@pytest.mark.long
@pytest.mark.skipif(torch.cuda.device_count() > 0, reason="there is a GPU")
@pytest.mark.linux
def test_rows_that_need_gpus_end_with_an_error(tmp_path: Path) -> None:
    script = [sys.executable, "-m", "benchmarks.thesis", "--table", "cifar10-resnet18-w4"]
    folders = ["--work-dir", str(tmp_path / "work"), "--results", str(tmp_path / "results")]
    ran = subprocess.run([*script, *folders], cwd=ROOT, env=WITH_EXTRAS, capture_output=True, text=True, timeout=LIMIT)
    assert ran.returncode == 1
    assert "the rows need a GPU, and torch sees none" in ran.stderr
    assert not any(tmp_path.iterdir())
