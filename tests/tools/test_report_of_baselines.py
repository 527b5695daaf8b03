"""The report compares groups with a baseline, and its axes and columns let the reader see the differences."""

import json

import pandas as pd
import pytest
from written_runs import write_run

from lightning_gossip.__main__ import main
from lightning_gossip.tools.report import figures, precision


def run(folder, kind, seed, losses, megabytes=1, **arguments):
    """Write a run that validates every 10 steps, which take 10 s."""
    steps = [10 * (index + 1) for index in range(len(losses))]
    points = {"val_loss": list(zip(steps, losses, strict=True))}
    points["gossip/consensus_distance"] = list(zip(steps, [0.25, 0.5, 0.125, 0], strict=False))
    points |= {f"gossip/total_bytes_{way}": [(steps[-1], 5e5 * megabytes)] for way in ("sent", "received")}
    strategy = {"class": f"x.{kind}Strategy", "arguments": arguments}
    write_run(
        folder / "logs" / f"{kind}{arguments.get('period', '')}" / f"version_{seed}",
        [points],
        strategy=strategy,
        seed=seed,
    )


@pytest.fixture
def report(tmp_path, monkeypatch):
    """Write a sweep, and return a function that runs the command, and returns the rows of its table and its plots."""
    drawn = {}
    monkeypatch.setattr(figures, "draw", lambda plot, *args, **kwargs: drawn.update({plot.name: plot}) or [])
    for seed, last in enumerate((198.0, 202.0)):
        run(tmp_path, "DDP", seed, (900, 300, last, last), megabytes=100)
        run(tmp_path, "Gossip", seed, (900, 300, 250, last - 0.5), megabytes=25, period=4)
        run(tmp_path, "Gossip", seed, (900, 300, 250, last + 2.5), megabytes=2, period=32)

    def command(*arguments):
        assert main(["report", str(tmp_path / "logs"), "--out", str(tmp_path / "out"), *map(str, arguments)]) == 0
        lines = (tmp_path / "out" / "groups.md").read_text(encoding="utf-8").splitlines()
        head, _, *rows = (line[2:-2].split(" | ") for line in lines if line.startswith("|"))
        return [dict(zip(head, row, strict=True)) for row in rows], drawn

    return command


def test_ddp_is_the_baseline_and_differences_are_paired_by_seed(report):
    rows, _ = report()
    assert [[row[name] for name in ("val. loss", "Δ", "traffic ratio", "time ratio")] for row in rows] == [
        ["200.0 ± 2.8", "baseline", "–", "–"],
        ["199.5 ± 2.8", "−0.5", "0.250", "1.3"],
        ["202.5 ± 2.8", "+2.5", "0.020", "not reached"],
    ]


def test_each_result_has_its_own_difference_in_latex(report, tmp_path):
    report("--metric", "gossip/consensus_distance")
    table = (tmp_path / "out" / "groups.tex").read_text(encoding="utf-8")
    assert r"val. loss & $\Delta$ & gossip/consensus\_distance & $\Delta$ &" in table
    assert "& $-$0.5 &" in table


def test_the_user_names_a_baseline(report, tmp_path, capsys):
    rows, _ = report("--baseline", "Gossiping SGD, period 32")
    assert [row["Δ"] for row in rows] == ["−2.5", "−3.0", "baseline"]
    assert main(["report", str(tmp_path / "logs"), "--baseline", "Gossiping SGD"]) == 1
    assert "there are: 'DDP'; 'Gossiping SGD, period 4'" in capsys.readouterr().err


def test_seeds_that_the_baseline_lacks_are_marked(report, tmp_path):
    run(tmp_path, "Gossip", 2, (900, 100), period=32)
    for seed in (7, 8):
        run(tmp_path, "LocalSGD", seed, (900, 194 + seed))
    rows, _ = report()
    assert [row["Δ"] for row in rows[2:]] == ["+2.5 ± 0.0 (2 of 3)", "+1.5 ± 0.7 (unpaired)"]


def test_runs_from_before_an_argument_join_those_on_which_it_has_no_effect(report, tmp_path):
    old = {"evaluate": "consensus", "n_push": 5}
    new = old | {"adaptive_lr_scale": "auto", "outer_lr": 1.0, "outer_momentum": 0.0, "outer_warmup": 0}
    points = {"val_loss": [(10, 200.0)]}
    for seed, arguments, facts in [
        (0, old, {}),
        (1, new, {"adaptive_lr_scale": 1.0}),
        (2, new, {"adaptive_lr_scale": 2.0}),
    ]:
        strategy = {"class": "x.DownpourStrategy", "arguments": arguments}
        write_run(tmp_path / "logs" / "Downpour" / f"version_{seed}", [points], strategy=strategy, seed=seed, **facts)
    rows, _ = report()
    downpour = [row for row in rows if "Downpour" in row.values()]
    assert {row["adaptive_lr_scale"]: row["runs"] for row in downpour} == {"1": "2", "auto": "1"}


def test_several_groups_of_ddp_need_a_choice(report, tmp_path, capsys):
    run(tmp_path, "DDP", 0, (900, 100), period=2)
    rows, _ = report()
    assert "Δ" not in rows[0]
    assert "Choose one with --baseline" in capsys.readouterr().err


def test_one_figure_has_a_point_for_each_group(report, tmp_path):
    final = report()[1]["final_loss"]
    points = pd.concat(final.curves.values())
    assert points[["bytes", "mean"]].to_numpy().ravel().tolist() == pytest.approx([100, 200, 25, 199.5, 2, 202.5])
    assert (points["high"] - points["mean"]).tolist() == pytest.approx([8**0.5] * 3)
    assert final.has_log_traffic
    assert 'id="final_loss_vs_bytes"' in (tmp_path / "out" / "report.html").read_text(encoding="utf-8")


def test_the_first_validation_does_not_set_the_range(report):
    low, high = report()[1]["loss"].limits
    assert 180 < low < 196 < 300 < high < 320


def test_the_user_sets_limits_and_logarithmic_axes(report, tmp_path):
    _, plots = report("--ylim", "loss", 100, 1000, "--log", "loss", "--log", "traffic")
    assert (plots["loss"].limits, plots["loss"].log, plots["traffic"].log) == ((100, 1000), True, True)
    page = (tmp_path / "out" / "report.html").read_text(encoding="utf-8")
    axis = json.loads(page.partition('id="figures">')[2].partition("</script>")[0])[0]["layout"]["yaxis"]
    assert (axis["type"], axis["range"]) == ("log", [2, 3])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--log los", "no plot named 'los'; there are: loss, final_loss"),
        ("--ylim loss 2 1", "finite and ascending"),
        ("--ylim loss nan 1", "finite and ascending"),
        ("--ylim loss 0 1 --log loss", "above 0"),
        ("--ylim loss low 1", "two numbers"),
    ],
)
def test_bad_axes_are_named(report, tmp_path, capsys, arguments, message):
    assert main(["report", str(tmp_path / "logs"), "--out", str(tmp_path / "out"), *arguments.split()]) == 1
    assert message in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


def test_the_peak_of_the_drift_is_shown_beside_its_last_value(report, tmp_path):
    report()
    row = pd.read_csv(tmp_path / "out" / "summary.csv").iloc[-1]
    assert (row["consensus_distance"], row["consensus_distance_peak"]) == (0, 0.5)


@pytest.mark.parametrize(
    ("means", "deviations", "cells"),
    [
        ([81.58, 81.0, 78.9], [0.15, 1.6, 1.1], ["81.6", "81.0", "78.9"]),
        ([1.2345, 3e20], [0.021, 1e20], ["1.234", "3.00e+20"]),
        ([699000, 1.7], [0, 0], ["699000.0", "1.7"]),
        ([2e-12, 0], [1e-12, 0], ["2.00e-12", "0.00e+00"]),
    ],
)
def test_a_column_has_one_precision(means, deviations, cells):
    form = precision.for_means(means, deviations, 4)
    assert [precision.formatted(mean, form) for mean in means] == cells
