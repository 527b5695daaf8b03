"""The report compares groups with a baseline, and its axes and columns let the reader see the differences."""

import json
from dataclasses import replace

import pandas as pd
import pytest
from written_runs import stamp, write_run

from lightning_gossip.__main__ import main
from lightning_gossip.tools.report import curves, figures, precision, traffic
from lightning_gossip.tools.report.command import read_runs
from lightning_gossip.tools.report.numbers import Column
from lightning_gossip.tools.report.tables import Table


def run(folder, kind, seed, losses, megabytes=1, lr=None, facts=(), **arguments):
    """Write a run that validates every 10 updates, which take 10 s. Lightning counts them from 0."""
    steps = [10 * index + 9 for index in range(len(losses))]
    points = {"val_loss": list(zip(steps, losses, strict=True))}
    points["gossip/consensus_distance"] = list(zip(steps, [0.25, 0.5, 0.125, 0], strict=False))
    points |= {f"gossip/total_bytes_{way}": [(steps[-1], 5e5 * megabytes)] for way in ("sent", "received")}
    strategy = {"class": f"x.{kind}Strategy", "arguments": arguments}
    version = folder / "logs" / f"{kind}{arguments.get('period', '')}{lr or ''}" / f"version_{seed}"
    write_run(version, [points], strategy=strategy, seed=seed, **dict(facts))
    if lr is not None:
        (version / "hparams.yaml").write_text(f"lr: {lr}")


@pytest.fixture
def command(tmp_path, monkeypatch):
    """Return a function that runs the command, and returns the rows of its table and its plots."""
    drawn = {}
    monkeypatch.setattr(figures, "draw", lambda plot, *args, **kwargs: drawn.update({plot.name: plot}) or [])

    def run_command(*arguments):
        assert main(["report", str(tmp_path / "logs"), "--out", str(tmp_path / "out"), *map(str, arguments)]) == 0
        lines = (tmp_path / "out" / "groups.md").read_text(encoding="utf-8").splitlines()
        head, _, *rows = (line[2:-2].split(" | ") for line in lines if line.startswith("|"))
        return [dict(zip(head, row, strict=True)) for row in rows], drawn

    return run_command


@pytest.fixture
def report(tmp_path, command):
    """Write a sweep, and return the ``command``."""
    for seed, last in enumerate((198.0, 202.0)):
        run(tmp_path, "DDP", seed, (900, 300, last, last), megabytes=100)
        run(tmp_path, "Gossip", seed, (900, 300, 250, last - 0.5), megabytes=25, period=4)
        run(tmp_path, "Gossip", seed, (900, 300, 250, last + 2.5), megabytes=2, period=32)
    return command


def test_ddp_is_the_baseline_and_differences_are_paired_by_seed(report):
    rows, _ = report()
    assert [[row[name] for name in ("val. loss", "Δ", "traffic ratio", "update ratio")] for row in rows] == [
        ["200.0 ± 2.8", "baseline", "–", "–"],
        ["199.5 ± 2.8", "−0.5", "0.250", "1.3"],
        ["202.5 ± 2.8", "+2.5", "0.020", "not reached"],
    ]


def test_the_update_ratio_counts_updates_and_not_time(command, tmp_path):
    run(tmp_path, "DDP", 0, (3, 2, 1.5, 1))
    quick = {"val_loss": [(9, 1.0), (39, 0.5)]}
    write_run(tmp_path / "logs" / "late", [quick], start_time=stamp(-100), seed=0)
    rows, _ = command()
    assert rows[1]["update ratio"] == "0.25"
    assert "time ratio" not in rows[1]
    assert pd.read_csv(tmp_path / "out" / "groups.csv")["update_ratio"][1] == 10 / 40


def test_times_are_compared_for_runs_on_several_hosts_or_on_request(command, tmp_path):
    run(tmp_path, "DDP", 0, (3, 2, 1.5, 1))
    run(tmp_path, "Gossip", 0, (3, 2, 1, 1), facts={"hosts": ["a"]}, period=1)
    run(tmp_path, "Gossip", 0, (3, 1, 1, 1), facts={"hosts": ["a", "b"]}, period=2)
    run(tmp_path, "Gossip", 0, (3, 2, 2, 2), facts={"hosts": ["a", "b"]}, period=3)
    assert [row["time ratio"] for row in command()[0]] == ["–", "–", "0.49", "not reached"]
    assert [row["time ratio"] for row in command("--time-ratio")[0]] == ["–", "0.74", "0.49", "not reached"]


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
    assert {row["adaptive_lr_scale"]: row["runs"] for row in downpour} == {"1": "2", "2 (auto)": "1"}


def test_a_legend_has_the_factor_that_auto_has_chosen(command, tmp_path):
    for seed, (given, factor) in enumerate([("auto", 8**0.5), (8**0.5, 8**0.5), (1, 1.0)]):
        run(tmp_path, "Gossip", seed, (2, 1), facts={"adaptive_lr_scale": factor}, adaptive_lr_scale=given)
    labels = [label.removeprefix("Gossiping SGD, adaptive_lr_scale ") for label in command()[1]["loss"].curves]
    assert labels == ["2.83 (auto)", str(8**0.5), "1"]


def test_auto_is_no_difference_between_numbers_of_ranks(command, tmp_path):
    for seed, ranks in enumerate((4, 16)):
        facts = {"adaptive_lr_scale": ranks**0.5, "world_size": ranks}
        run(tmp_path, "Gossip", seed, (2, 1), facts=facts, adaptive_lr_scale="auto")
    assert list(command()[1]["loss"].curves) == ["Gossiping SGD, ranks 4", "Gossiping SGD, ranks 16"]


def test_each_group_is_paired_with_the_ddp_group_that_has_its_settings(command, tmp_path, capsys):
    for lr, last in ((0.1, 10), (0.2, 20)):
        run(tmp_path, "DDP", 0, (90, last), lr=lr)
        run(tmp_path, "Gossip", 0, (last, last - 1), lr=lr, period=1)
        run(tmp_path, "Gossip", 0, (90, last + 2), lr=lr, period=2)
    run(tmp_path, "Gossip", 0, (90, 30), lr=0.3, period=2)
    rows, _ = command()
    assert [(row["lr"], row["Δ"], row["update ratio"]) for row in rows] == [
        ("0.1", "baseline", "–"),
        ("0.2", "baseline", "–"),
        ("0.1", "−1.00", "0.50"),
        ("0.2", "−1.00", "0.50"),
        ("0.1", "+2.00", "not reached"),
        ("0.2", "+2.00", "not reached"),
        ("0.3", "–", "–"),
    ]
    assert "'Gossiping SGD, lr 0.3, period 2' has no baseline: no group of DDP has its lr" in capsys.readouterr().err
    assert "the group of DDP with the same lr" in (tmp_path / "out" / "groups.md").read_text(encoding="utf-8")
    assert pd.read_csv(tmp_path / "out" / "groups.csv")["baseline"][2:4].tolist() == ["DDP, lr 0.1", "DDP, lr 0.2"]


def test_a_hyperparameter_pairs_groups_even_if_a_strategy_has_an_argument_of_its_name(command, tmp_path):
    for kind, arguments in (("DDP", {}), ("Gossip", {"alpha": 0.5})):
        for alpha in (0.5, 2):
            run(tmp_path, kind, 0, (9, alpha), lr=alpha, **arguments)
            (tmp_path / "logs" / f"{kind}{alpha}" / "version_0" / "hparams.yaml").write_text(f"alpha: {alpha}")
    assert [row["Δ"] for row in command()[0]] == ["baseline", "baseline", "+0.000", "+0.000"]


def test_the_name_of_a_setting_stays_text_in_the_note_of_a_table():
    table = Table([Column("run", "run")], [["a"]], "the same <b>\n\\input")
    assert table.as_markdown().endswith("the same \\<b> \\\\input\n")
    assert table.as_latex().splitlines()[0].endswith("the same <b> \\input")


def test_groups_of_ddp_with_the_same_settings_need_a_choice(command, tmp_path, capsys):
    for name in ("narrow", "wide"):
        run(tmp_path / "logs" / name, "DDP", 0, (900, 100))
    run(tmp_path, "Gossip", 0, (900, 100))
    rows, _ = command()
    assert "Δ" not in rows[0]
    assert "Choose one with --baseline" in capsys.readouterr().err


def test_one_figure_has_a_point_for_each_group(report, tmp_path):
    final = report()[1]["final_loss"]
    points = pd.concat(final.curves.values())
    assert points[["bytes", "mean"]].to_numpy().ravel().tolist() == pytest.approx([100, 200, 25, 199.5, 2, 202.5])
    assert (points["high"] - points["mean"]).tolist() == pytest.approx([8**0.5] * 3)
    assert final.has_log_traffic
    assert 'id="final_loss_vs_bytes"' in (tmp_path / "out" / "report.html").read_text(encoding="utf-8")


def test_each_figure_with_traffic_says_if_it_was_computed(report, monkeypatch):
    def traffic_of(run):
        counted = traffic.traffic_of(run)
        return replace(counted, kind=traffic.COMPUTED) if run.strategy == "DDPStrategy" else counted

    monkeypatch.setattr(curves, "traffic_of", traffic_of)
    plots = report()[1]
    entries = [plots[name].entry("DDP") for name in ("traffic", "loss", "final_loss")]
    assert entries == 3 * ["DDP (traffic: computed)"]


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


@pytest.mark.parametrize(
    ("kind", "arguments", "replicas", "is_drawn"),
    [
        ("LocalSGD", {"period": 8}, 4, False),
        ("DiLoCo", {"period": 8}, 4, False),
        ("Subclass", {"period": 8, "fragments": 1}, 4, False),
        ("ElasticGossip", {"period": 8, "peers": "matching", "alpha": 0.5}, 2, False),
        ("Gossip", {"period": 8, "peers": "matching"}, 2, False),
        ("ElasticGossip", {"period": 1, "peers": "matching", "alpha": 0.5, "overlap": False}, 2, False),
        ("Gossip", {"period": 1, "peers": "matching", "overlap": False}, 2, False),
        ("ElasticGossip", {"period": 1, "peers": "matching", "alpha": 0.5, "overlap": True}, 2, True),
        ("ElasticGossip", {"period": 1, "peers": "matching", "alpha": 0.5, "asynchronous": True}, 2, True),
        ("ElasticGossip", {"period": 1, "peers": "matching", "alpha": 0.5, "mixing": "Decaying()"}, 2, True),
        ("ElasticGossip", {"period": 8, "peers": "matching", "alpha": 0.1}, 2, True),
        ("ElasticGossip", {"period": 8, "peers": "matching", "alpha": 0.5}, 4, True),
    ],
)
def test_a_distance_that_each_round_resets_is_not_drawn(tmp_path, kind, arguments, replicas, is_drawn):
    run(tmp_path, kind, 0, (4, 3, 2, 1), facts={"world_size": 2 * replicas}, replica_size=2, **arguments)
    distance = curves.network(read_runs([tmp_path / "logs"]))[0]
    assert bool(distance.curves) == is_drawn
    assert ("without runs that average all replicas" in distance.note) != is_drawn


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
