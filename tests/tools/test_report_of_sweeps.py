"""The report of a sweep: groups of seeds, their labels, their curves and their tables."""

import csv
import re
import shutil
import subprocess

import numpy as np
import pandas as pd
import pytest
import yaml
from helpers.waiting import LIMIT
from torch import nn
from written_runs import DOWNPOUR, write_rank, write_run

from lightning_gossip.__main__ import main
from lightning_gossip.tools.report import curves, figures
from lightning_gossip.tools.report.command import read_runs
from lightning_gossip.tools.report.groups import group_runs

NAN = float("nan")


def run(folder, seed, losses=(2.0, 1.0), kind="ElasticGossip", hparams=None, points=(), **arguments):
    curve = {"val_loss": [(10 * (index + 1), loss) for index, loss in enumerate(losses)], **dict(points)}
    strategy = {"class": f"x.{kind}Strategy", "arguments": {"evaluate": "consensus", "seed": seed, **arguments}}
    write_run(folder, [curve], strategy=strategy, seed=seed, world_size=1)
    if hparams is not None:
        (folder / "hparams.yaml").write_text(hparams)


def groups_in(folder, **options):
    return {group.label: len(group.runs) for group in group_runs(read_runs([folder]), **options)}


@pytest.fixture
def sweep(tmp_path):
    for period, ends in ((1, (0.5, 0.625, 0.75)), (4, (1.0, 1.5, 2.0))):
        for seed, end in enumerate(ends):
            run(tmp_path / "logs" / f"p{period}" / f"version_{seed}", seed, (3.0, end), period=period)
    return tmp_path / "logs"


@pytest.fixture
def report(tmp_path, monkeypatch):
    """Return a function that runs the command without the figures, and returns its folder."""
    monkeypatch.setattr(figures, "draw", lambda *args, **kwargs: [])

    def command(*arguments):
        assert main(["report", str(tmp_path / "logs"), "--out", str(tmp_path / "out"), *map(str, arguments)]) == 0
        return tmp_path / "out"

    return command


def loss_plot(folder):
    runs = read_runs([folder])
    return curves.over_seeds(curves.accuracy_and_loss(runs)[1], group_runs(runs))


def test_seeds_form_a_curve_with_their_standard_deviation(sweep):
    plot = loss_plot(sweep)
    assert [plot.entry(label) for label in plot.curves] == ["Elastic gossip, period 1", "Elastic gossip, period 4"]
    curve = plot.curves["Elastic gossip, period 4"]
    assert curve[["step", "mean", "low", "high"]].to_numpy().tolist() == [[10, 3, 3, 3], [20, 1.5, 1, 2]]
    assert plot.caption(False, False) == "consensus model; mean ± standard deviation of 3 runs"


def test_the_tables_have_mean_deviation_and_count_and_keep_the_single_runs(sweep, report):
    out = report()
    table = pd.read_csv(out / "groups.csv")
    columns = ["group", "setting: period", "runs", "val_loss", "val_loss_std"]
    assert table[columns].to_numpy().tolist() == [
        ["Elastic gossip", 1, 3, 0.625, 0.125],
        ["Elastic gossip", 4, 3, 1.5, 0.5],
    ]
    head, _, _, last, *_ = (out / "groups.md").read_text(encoding="utf-8").splitlines()
    assert (head, last) == ("| method | period | runs | val. loss |", "| Elastic gossip | 4 | 3 | 1.50 ± 0.50 |")
    assert r"Elastic gossip & 4 & 3 & 1.50 $\pm$ 0.50 \\" in (out / "groups.tex").read_text(encoding="utf-8")
    single = pd.read_csv(out / "summary.csv")
    assert single["val_loss"].tolist() == [0.5, 0.625, 0.75, 1, 1.5, 2]
    assert single["group"].value_counts().tolist() == [3, 3]


def test_a_seed_that_diverged_or_stopped_early_does_not_flatter_its_group(tmp_path, report):
    for seed, losses in enumerate([(4.0, 3.0, 2.0, 1.0), (2.0, 1.0, NAN, NAN), (3.0, 2.0, 2.0)]):
        run(tmp_path / "logs" / f"version_{seed}", seed, losses)
    [curve] = loss_plot(tmp_path / "logs").curves.values()
    np.testing.assert_array_equal(curve["mean"], [3, 2, NAN])
    assert "| 3 | 1.50 ± 0.71 (2 of 3) |" in (report() / "groups.md").read_text(encoding="utf-8")


def test_seeds_that_logged_at_other_steps_are_interpolated(tmp_path):
    run(tmp_path / "a", 0, (), points={"val_loss": [(0, 0.0), (20, 4.0)]})
    run(tmp_path / "b", 1, (), points={"val_loss": [(10, 4.0), (30, 8.0)]})
    [curve] = loss_plot(tmp_path).curves.values()
    assert curve[["step", "mean"]].to_numpy().tolist() == [[10, 3], [20, 5]]


def test_labels_name_only_what_differs(tmp_path):
    hparams = "seed: {}\nwidth: 8\noptimizer:\n  lr: {}\nbetas: !!python/tuple [0.9, 0.99]\n"
    for seed in range(2):
        run(tmp_path / f"a{seed}", seed, hparams=hparams.format(seed, 0.1), period=4, wire_dtype=None)
        run(tmp_path / f"b{seed}", seed, hparams=hparams.format(seed, 0.2), period=4, wire_dtype="int8")
        run(tmp_path / f"c{seed}", seed, hparams=hparams.format(seed, 0.1), kind="Downpour", n_push=5)
    assert groups_in(tmp_path) == {
        "Elastic gossip, optimizer.lr 0.1": 2,
        "Elastic gossip, wire_dtype int8, optimizer.lr 0.2": 2,
        "Downpour, optimizer.lr 0.1": 2,
    }


def test_runs_that_repeat_a_seed_differ_in_something_that_is_not_recorded(tmp_path):
    for name, seeds in (("narrow", (0, 1)), ("wide", (0, 1)), ("unseeded", (None, None))):
        for version, seed in enumerate(seeds):
            run(tmp_path / name / f"version_{version}", seed)
    groups = {label.replace("\\", "/"): count for label, count in groups_in(tmp_path).items()}
    assert groups == {
        "Elastic gossip, narrow": 2,
        "Elastic gossip, unseeded/version_0": 1,
        "Elastic gossip, unseeded/version_1": 1,
        "Elastic gossip, wide": 2,
    }


def test_the_user_chooses_settings_and_labels(tmp_path, report, capsys):
    logs = tmp_path / "logs"
    for seed in range(2):
        run(logs / "ours" / f"version_{seed}", seed, hparams=f"job: j{seed}", period=4)
        write_rank(logs / "ddp" / f"version_{seed}", {"val_loss": [(10, 1.0)]})
    assert len(groups_in(logs)) == 4
    out = report("--settings", "period", "--label", logs / "ddp", "DDP")
    assert pd.read_csv(out / "summary.csv")["group"].tolist() == ["DDP"] * 2 + ["Elastic gossip, period 4"] * 2
    assert main(["report", str(logs), "--settings", "perod"]) == 1
    assert re.search("no run has the setting 'perod'; there are: .*period, job", capsys.readouterr().err)
    assert main(["report", str(logs), "--label", "elsewhere", "DDP"]) == 1
    assert "none of the runs lies in that folder" in capsys.readouterr().err


def hooked(module):
    module.register_forward_hook(print)
    return module


@pytest.mark.parametrize(
    ("modules", "labels"),
    [
        pytest.param([nn.GELU(), nn.GELU().eval(), hooked(nn.GELU())], [""], id="flags"),
        pytest.param([nn.Sequential(nn.GELU()), nn.Sequential(nn.GELU().eval())], [""], id="flags of a child"),
        pytest.param([nn.ReLU(), nn.SiLU(), nn.GELU()], [", net ReLU", ", net SiLU", ", net GELU"], id="class"),
        pytest.param([nn.Dropout(0.1), nn.Dropout(0.2).eval()], [", net.p 0.1", ", net.p 0.2"], id="argument"),
        pytest.param(
            [nn.Sequential(nn.ReLU()), nn.Sequential(nn.ReLU(), nn.GELU())], ["", ", net.1 GELU"], id="children"
        ),
    ],
)
def test_the_settings_of_a_module_are_its_class_and_its_arguments(tmp_path, modules, labels):
    for seed, module in enumerate(modules):
        run(tmp_path / f"version_{seed}", seed, hparams=yaml.dump({"net": module}))
    assert list(groups_in(tmp_path)) == [f"Elastic gossip{label}" for label in labels]


def test_hyperparameters_run_no_code_and_a_damaged_file_is_named(tmp_path, capsys):
    run(tmp_path / "a", 0, hparams=f"x: !!python/object/apply:os.mkdir ['{tmp_path / 'made'}']")
    run(tmp_path / "b", 1, hparams="x: [")
    assert len(groups_in(tmp_path)) == 2
    assert not (tmp_path / "made").exists()
    assert "hparams.yaml cannot be read" in capsys.readouterr().err


@pytest.mark.parametrize("flag", ["--metric", "--accuracy-tag", "--loss-tag"])
def test_any_metric_keeps_its_name_and_scale(tmp_path, flag, report, monkeypatch):
    drawn = {}
    monkeypatch.setattr(figures, "draw", lambda plot, *args, **kwargs: drawn.update({plot.name: plot}) or [])
    run(tmp_path / "logs" / "a", 0, points={"eval/F1": [(10, 0.25)]})
    out = report(flag, "eval/F1")
    assert (drawn["eval_f1"].label, drawn["eval_f1"].curves["Elastic gossip"]["mean"].item()) == ("eval/F1", 0.25)
    assert pd.read_csv(out / "summary.csv")["eval/F1"].item() == 0.25
    assert "| val. loss | eval/F1 |" in (out / "groups.md").read_text(encoding="utf-8")


def test_a_loss_is_never_an_accuracy_in_percent(tmp_path, report):
    run(tmp_path / "logs" / "a", 0, (0.3052,))
    text = (report("--accuracy-tag", "val_loss") / "summary.md").read_text(encoding="utf-8")
    assert "| val_loss |" in text
    assert "| 0.3052 |" in text
    assert "30.52" not in text


def test_the_number_of_ranks_is_empty_if_only_rank_0_logs(tmp_path, report):
    write_rank(tmp_path / "logs" / "ddp", {"val_loss": [(10, 1.0)]})
    write_run(tmp_path / "logs" / "ours", [{"val_loss": [(10, 1.0)]}] * 2)
    with (report() / "summary.csv").open() as file:
        assert [row["ranks"] for row in csv.DictReader(file)] == ["", "2"]


def test_downpour_without_a_count_of_pulls_is_not_compared_by_traffic(tmp_path, report, capsys):
    write_run(tmp_path / "logs" / "old", [{tag: each for tag, each in DOWNPOUR.items() if "received" not in tag}])
    assert "traffic_bytes_per_rank" not in pd.read_csv(report() / "groups.csv")
    assert "has not logged the bytes that it received" in capsys.readouterr().err
    plots = curves.network(read_runs([tmp_path / "logs"]))
    assert not next(plot for plot in plots if plot.name == "traffic").curves


TEXTS = ["=1+1", "@SUM(A1)", "[a] 50% & $b_c$ #{d} ~^ \\input <e|f> --g &amp;"]


@pytest.fixture
def awkward(tmp_path, report):
    for index, text in enumerate(TEXTS):
        run(tmp_path / "logs" / f"=1+{index}", 0, points={"-2+3": [(10, 1.0)]}, note=text, offset=-index)
    return report("--metric=-2+3", "--label", tmp_path / "logs" / "=1+2", TEXTS[2])


def test_no_cell_of_a_csv_file_is_a_formula(awkward):
    for name in ("summary.csv", "groups.csv"):
        with (awkward / name).open(encoding="utf-8") as file:
            cells = {cell for row in csv.reader(file) for cell in row}
        assert {cell for cell in cells if cell.startswith(tuple("=+-@"))} <= {"-1", "-2"}
        assert "'-2+3" in cells
    assert {"'=1+1", "'@SUM(A1)", "-1"} <= cells


def test_markdown_and_latex_escape_text(awkward):
    assert r"\[a] 50% \& \$b_c\$ #{d} \~^ \\input \<e\|f> --g \&amp;" in (awkward / "groups.md").read_text("utf-8")
    assert r"{[}a] 50\% \& \$b\_c\$ \#\{d\} " in (awkward / "groups.tex").read_text("utf-8")


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.skipif(not (shutil.which("pdflatex") and shutil.which("pdftotext")), reason="needs LaTeX and poppler")
def test_latex_compiles_the_table(awkward):
    page = r"\documentclass{article}\usepackage{booktabs}\begin{document}\tiny\input{groups}\end{document}"
    (awkward / "paper.tex").write_text(page)
    for command in (["pdflatex", "-halt-on-error", "paper.tex"], ["pdftotext", "paper.pdf"]):
        subprocess.run(command, cwd=awkward, check=True, capture_output=True, timeout=LIMIT)
    assert "\\input <e|f> --g &amp;" in (awkward / "paper.txt").read_text()


def test_twenty_groups_have_their_own_colours():
    assert len({curves.colour(number) for number in range(20)}) == 20


def test_the_pdf_is_as_wide_as_a_column_and_has_no_type_3_font(sweep, tmp_path):
    runs = read_runs([sweep])
    _, pdf, svg = figures.draw(loss_plot(sweep), group_runs(runs), tmp_path)
    assert re.search(rb"/MediaBox \[ 0 0 240 ", pdf.read_bytes())
    assert b"/Type3" not in pdf.read_bytes()
    assert "Elastic gossip, period 4" in svg.read_text(encoding="utf-8")
