"""`lightning-gossip report`: reads event files, and writes plots and a table."""

import json
import os
import re
import time
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from matplotlib.backends.backend_agg import RendererAgg
from matplotlib.image import imread
from tensorboard.backend.event_processing.event_file_loader import RawEventFileLoader
from torch.utils.tensorboard import SummaryWriter
from written_runs import DOWNPOUR, GOSSIP, Points, stamp, write_rank, write_run

from lightning_gossip.__main__ import main
from lightning_gossip.tools import event_files
from lightning_gossip.tools.event_files import choose_tag, read_run
from lightning_gossip.tools.report import curves as report_plots
from lightning_gossip.tools.report.command import read_runs
from lightning_gossip.tools.report.numbers import final_numbers
from lightning_gossip.tools.report.tables import Table


@pytest.fixture
def gossip_run(tmp_path: Path) -> Path:
    second = {tag: [(step, value + 0.125) for step, value in values] for tag, values in GOSSIP.items()}
    strategy = {"class": "lightning_gossip.strategies.GossipStrategy", "arguments": {"evaluate": "replica"}}
    return write_run(tmp_path / "logs" / "version_0", [GOSSIP, second], strategy=strategy, world_size=2)


@pytest.fixture
def downpour_run(tmp_path: Path) -> Path:
    return write_run(tmp_path / "logs" / "version_1", [DOWNPOUR], strategy={"class": "x.DownpourStrategy"})


# Reading


def test_a_curve_is_the_mean_and_spread_over_ranks(gossip_run: Path) -> None:
    curve = read_run(gossip_run).curve("val_acc")
    assert curve is not None
    assert curve.to_dict("list") == {
        "step": [10, 20],
        "seconds": [10, 20],
        "mean": [0.5625, 0.8125],
        "low": [0.5, 0.75],
        "high": [0.625, 0.875],
        "ranks": [2, 2],
    }
    assert read_run(gossip_run).curve("no such tag") is None


def test_ranks_that_logged_at_other_steps_are_interpolated_within_their_own_range(tmp_path: Path) -> None:
    run = read_run(write_run(tmp_path / "run", [{"x": [(0, 0.0), (20, 20.0)]}, {"x": [(10, 30.0), (30, 30.0)]}]))
    curve = run.curve("x")
    assert curve is not None
    assert curve["step"].tolist() == [0, 10, 20, 30]
    assert curve["mean"].tolist() == [0, 20, 25, 30]
    assert curve["ranks"].tolist() == [1, 2, 2, 1]


def test_a_validation_that_ranks_logged_at_different_steps_is_one_point(tmp_path):
    ranks = [
        {"val_acc": [(last + 17 * epoch, 0.25 * (epoch + 1)) for epoch in range(3)], "gossip/bytes_sent": [(33, 2e6)]}
        for last in (4, 9, 16)
    ]
    runs = {"run": read_run(write_run(tmp_path / "run", ranks))}
    plot = report_plots.against_traffic(report_plots.accuracy_and_loss(runs)[0], runs)
    curve = plot.curves["run"].to_dict("list")
    assert curve["step"] == [16, 33, 50]
    assert curve["low"] == curve["high"] == [25, 50, 75]
    assert (curve["bytes"], plot.traffic) == ([2, 4, 6], "Sent and received per rank (MB)")


def test_ranks_that_missed_different_validations_keep_their_steps(tmp_path):
    run = read_run(
        write_run(
            tmp_path / "run", [{"x": [(1, 1.0), (2, 2.0)]}, {"x": [(1, 1.0), (3, 9.0)]}, {"x": [(2, 2.0), (3, 9.0)]}]
        )
    )
    assert run.evaluations("x")[["step", "high", "ranks"]].to_numpy().tolist() == [[1, 1, 2], [2, 2, 2], [3, 9, 2]]


def test_interpolated_points_get_no_marker(tmp_path):
    ranks = [{"gossip/bytes_sent": [(step, 1.0) for step in steps]} for steps in ((0, 20), (0, 10, 20))]
    [plot] = [
        each for each in report_plots.network({"run": read_run(write_run(tmp_path / "run", ranks))}) if each.curves
    ]
    assert plot.curves["run"]["measured"].tolist() == [True, False, True]


def test_windows_average_over_steps(tmp_path: Path) -> None:
    run = read_run(write_run(tmp_path / "run", [{"x": [(step, float(step)) for step in range(1, 9)]}]))
    curve = run.curve("x", windows=2)
    assert curve is not None
    assert curve["mean"].tolist() == [2.5, 6.5]


@pytest.mark.parametrize("lost", [float("nan"), float("inf")])
def test_a_non_finite_value_is_a_gap_in_its_ranks_curve(tmp_path: Path, lost: float) -> None:
    nan = float("nan")
    run = read_run(write_run(tmp_path / "run", [{"x": [(1, lost), (2, lost)]}, {"x": [(1, 4.0), (2, lost)]}]))
    curve = run.curve("x")
    assert curve is not None
    np.testing.assert_array_equal(curve["mean"], [4.0, nan])


def test_a_resumed_run_uses_the_last_values_and_skips_the_pause(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", [{"x": [(1, 1.0), (2, 2.0)]}], start_time=stamp(1000.0))
    write_rank(run / "rank_0", {"x": [(2, 20.0), (3, 30.0)]}, late=1000.0)
    (run / "metadata.json").write_text(json.dumps({"start_time": stamp(1000), "earlier": [{"start_time": stamp(0)}]}))
    curve = read_run(run).curve("x")
    assert curve is not None
    assert curve["mean"].tolist() == [1, 20, 30]
    # two seconds before the pause, then two and three after it
    assert curve["seconds"].tolist() == [1, 2 + 2, 2 + 3]


def epochs(*steps, loss=1.0):
    return {tag: [(step, loss) for step in steps] for tag in ("val_loss", "epoch")}


def test_repeated_steps_alone_abandon_nothing(tmp_path):
    folder = write_run(tmp_path / "run", [epochs(7, 15, 23) | {"test_loss": [(24, 1.0)]}])
    write_rank(folder / "rank_0", epochs(15, loss=0.5), late=100)
    run = read_run(folder)
    assert run.evaluations("val_loss")[["step", "mean"]].to_numpy().tolist() == [[7, 1], [15, 0.5], [23, 1]]
    assert "test_loss" in run.tags


@pytest.mark.parametrize("step", [0, 24])
def test_a_later_evaluation_abandons_nothing(tmp_path, step):
    batches = {"val_loss_step": [(batch, 1.0) for batch in range(3)]}
    folder = write_run(tmp_path / "run", [epochs(7, 15, 24) | batches | {"test_loss": [(24, 1.0)]}])
    write_rank(folder / "rank_0", epochs(step) | batches, late=100)
    [run] = read_runs([folder]).values()
    assert set(run.evaluations("val_loss")["step"]) == {7, 15, 24, step}
    assert "test_loss" in run.tags


def test_each_prefix_in_a_folder_is_a_run(tmp_path):
    folder = write_run(tmp_path / "run", [{f"a-{tag}": points for tag, points in GOSSIP.items()}])
    write_rank(folder / "rank_0", {f"a-b-{tag}": points for tag, points in DOWNPOUR.items()}, late=21)
    runs = read_runs([folder])
    assert {label: run.tags for label, run in runs.items()} == {"run, a": set(GOSSIP), "run, a-b": set(DOWNPOUR)}
    assert [final_numbers(*each)["seconds"] for each in runs.items()] == [21, 20]
    for tag in ("val_loss", "a-val_loss"):
        assert final_numbers("", runs["run, a"], loss_tag=tag)["val_loss"] == 0.5


def test_training_and_validation_losses_do_not_share_a_plot(gossip_run, tmp_path):
    runs = {"with": read_run(gossip_run), "without": read_run(write_run(tmp_path / "run", [{"loss": [(1, 2.0)]}]))}
    drawn = [(plot.name, plot.label, *plot.curves) for plot in report_plots.accuracy_and_loss(runs)[1:]]
    assert drawn == [("loss", "Validation loss", "with"), ("train_loss", "Training loss", "without")]


def test_wall_time_excludes_launching(tmp_path: Path) -> None:
    folder = tmp_path / "run" / "rank_0"
    begin = time.time()
    writer = SummaryWriter(str(folder))  # opened now, a minute after the start
    opened = time.time()
    writer.add_scalar("x", 1.0, 1, walltime=opened + 5)
    writer.close()
    stamp = datetime.fromtimestamp(begin - 60, UTC).isoformat()
    (folder.parent / "metadata.json").write_text(json.dumps({"start_time": stamp}))
    curve = read_run(folder.parent).curve("x")
    assert curve is not None
    assert 5 <= curve["seconds"].item() <= 5 + (opened - begin)


@pytest.mark.parametrize(
    ("tags", "chosen"),
    [
        (["train_acc", "val_acc", "test_acc"], "val_acc"),
        (["valid/Accuracy"], "valid/Accuracy"),
        (["val_acc_step", "val_acc_epoch"], "val_acc_epoch"),
        (["val_acc/dataloader_idx_1", "val_acc/dataloader_idx_0"], "val_acc/dataloader_idx_0"),
        (["val_acc_top5", "validation-accuracy"], "validation-accuracy"),
        (["consensus/val_acc"], None),
        (["interval_acc", "val_loss", "acc"], None),
    ],
)
def test_the_accuracy_tag_is_found_by_its_name(tags: list[str], chosen: str | None) -> None:
    assert choose_tag(tags, "acc", {"val", "valid", "validation"}) == chosen


# The command


def test_a_report_has_every_plot_that_there_is_data_for(
    gossip_run: Path, downpour_run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    assert main(["report", str(tmp_path / "logs"), "--out", str(out)]) == 0
    plots = [
        "accuracy_vs_bytes.png",
        "loss_vs_bytes.png",
        "final_accuracy_vs_bytes.png",
        "final_loss_vs_bytes.png",
        "accuracy_vs_time.png",
        "accuracy_vs_updates.png",
        "traffic_vs_updates.png",
        "consensus_distance_vs_updates.png",
        "loss_vs_time.png",
        "loss_vs_updates.png",
        "partner_distance_vs_updates.png",
        "staleness_vs_updates.png",
        "wait_seconds_vs_updates.png",
    ]
    vectors = [plot.replace(".png", extension) for plot in plots for extension in (".pdf", ".svg")]
    tables = ["groups.csv", "groups.md", "groups.tex", "summary.csv", "summary.md"]
    names = sorted([*plots, *vectors, "report.html", *tables])
    assert sorted(file.name for file in out.iterdir()) == names
    printed = capsys.readouterr()
    assert sorted(Path(line).name for line in printed.out.split()) == names
    assert printed.err == ""
    for plot in plots:
        image = imread(out / plot)[..., :3]
        assert image.shape[1] == 1500, "a column at 450 dots an inch"
        assert image.std() > 0.02, "something is drawn"
        edges = np.concatenate([image[0], image[-1], image[:, 0], image[:, -1]])
        assert (edges == 1).all(), "nothing is cut off"


@pytest.mark.long
def test_the_table_holds_final_numbers_in_its_units(gossip_run: Path, downpour_run: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    assert main(["report", str(gossip_run), str(downpour_run), "--out", str(out)]) == 0
    gossip, downpour = pd.read_csv(out / "summary.csv").to_dict("records")
    assert gossip["run"] == "version_0 (Gossip)"
    assert (gossip["strategy"], gossip["evaluated"], gossip["ranks"]) == ("GossipStrategy", "replica", 2)
    assert (gossip["updates"], gossip["seconds"]) == (21, 21)
    accuracy = [gossip[f"val_accuracy_percent{suffix}"] for suffix in ("", "_min", "_max")]
    assert accuracy == [81.25, 75.0, 87.5]
    assert gossip["test_accuracy_percent"] == pytest.approx(76.25)
    assert gossip["bytes_sent_per_rank"] == pytest.approx(8e6)
    assert gossip["wait_seconds_per_step"] == pytest.approx((0.001 + 0.003) / 2 + 0.125 / 2)
    assert (downpour["val_accuracy_percent"], downpour["staleness"]) == (60.0, 3.0)
    assert np.isnan(downpour["consensus_distance"])
    markdown = (out / "summary.md").read_text().splitlines()
    assert markdown[0].startswith("| run | strategy | evaluated | ranks | updates | time (s) | val. accuracy (%) |")
    assert markdown[2].startswith("| version_0 (Gossip) | GossipStrategy | replica | 2 | 21 | 21.0 | 81.25 | 75.00 |")
    assert [line.count("|") for line in markdown[:4]] == [markdown[0].count("|")] * 4
    assert " – |" in markdown[3], "a dash for a value that the run did not log"


@pytest.mark.parametrize("after_fit", [{"test_acc": [(10, 0.5)]}, {}])
def test_updates_are_counted_with_and_without_a_test(tmp_path: Path, after_fit: Points) -> None:
    """Lightning logs the last of ten updates at step 9, and later values at step 10."""
    within: Points = {"val_acc": [(4, 0.5), (9, 0.5)], "gossip/bytes_sent": [(9, 4e6)]}
    run = read_run(write_run(tmp_path / "run", [{**within, **after_fit}]))
    assert final_numbers("run", run)["updates"] == 10


@pytest.mark.long
def test_a_plain_tensorboard_folder_is_a_run(tmp_path: Path) -> None:
    write_rank(tmp_path / "plain", {"val_acc": [(1, 0.5)], "val_loss": [(1, 2.0)]})
    (tmp_path / "plain" / "hparams.yaml").write_text("lr: 0.1")
    out = tmp_path / "out"
    assert main(["report", str(tmp_path / "plain"), "--out", str(out)]) == 0
    row = pd.read_csv(out / "summary.csv").iloc[0]
    assert (row["run"], row["val_accuracy_percent"], row["val_loss"]) == ("plain", 50.0, 2.0)


@pytest.mark.long
def test_given_tags_are_used_and_unknown_ones_are_named(
    gossip_run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["report", str(gossip_run), "--out", str(tmp_path / "out")]
    assert main([*arguments, "--accuracy-tag", "test_acc", "--loss-tag", "perplexity"]) == 0
    row = pd.read_csv(tmp_path / "out" / "summary.csv").iloc[0]
    assert row["test_acc"] == pytest.approx(0.7625)
    assert "no run has the tag 'perplexity'; there are: consensus/test_acc," in capsys.readouterr().err
    assert not (tmp_path / "out" / "perplexity_vs_time.png").exists()


def cut_off(run: Path) -> None:
    file = next((run / "rank_1").iterdir())
    os.truncate(file, file.stat().st_size - 5)


def flip_a_bit(run: Path) -> None:
    file = next((run / "rank_1").iterdir())
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= 1
    file.write_bytes(data)


@pytest.mark.parametrize("damage", [cut_off, flip_a_bit])
def test_the_complete_records_of_an_event_file_are_read(gossip_run, damage, capsys):
    whole = read_run(gossip_run).ranks
    damage(gossip_run)
    [run] = read_runs([gossip_run]).values()
    assert len(run.ranks[0]) == len(whole[0])
    assert len(run.ranks[1]) == len(whole[1]) - 1 if damage is cut_off else 0 < len(run.ranks[1]) < len(whole[1])
    assert run.last("val_acc").tolist() == [0.75, 0.875]
    assert re.search(r"rank_1/events.* is cut off or damaged, and only \d+ of \d+ bytes", capsys.readouterr().err)


def tear_metadata(run: Path) -> None:
    (run / "metadata.json").write_text('{"start_time": ')


def bad_start_time(run: Path) -> None:
    (run / "metadata.json").write_text('{"start_time": "yesterday"}')


def empty(run: Path) -> None:
    for file in run.glob("rank_*/*"):
        file.unlink()


def without_scalars(run: Path) -> None:
    empty(run)
    write_rank(run / "rank_0", {})


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (tear_metadata, "metadata.json cannot be read"),
        (bad_start_time, "start time in metadata.json cannot be read"),
        (empty, "no event files"),
        (without_scalars, "no scalars in its event files"),
    ],
)
def test_a_run_that_cannot_be_read_is_named_and_skipped(
    gossip_run: Path,
    downpour_run: Path,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    damage: Callable[[Path], None],
    reason: str,
) -> None:
    damage(gossip_run)
    out = tmp_path / "out"
    assert main(["report", str(gossip_run), "--out", str(out)]) == 1
    message = capsys.readouterr().err
    assert f"skipped {gossip_run}: " in message
    assert reason in message
    assert not out.exists()
    assert main(["report", str(tmp_path / "logs"), "--out", str(out)]) == 0
    assert reason in capsys.readouterr().err
    assert pd.read_csv(out / "summary.csv")["run"].tolist() == ["version_1 (Downpour)"]


def test_a_run_that_is_under_way_is_read(gossip_run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Reader(RawEventFileLoader):
        """Reads a file to which the run appends after the last record has been read."""

        def __init__(self, file: str) -> None:
            super().__init__(file)
            self.file = Path(file)

        def Load(self) -> Any:
            yield from super().Load()
            self.file.write_bytes(self.file.read_bytes() * 2)

    monkeypatch.setattr(event_files, "RawEventFileLoader", Reader)
    assert sorted(read_run(gossip_run).ranks) == [0, 1]


@pytest.mark.long
def test_missing_folders_and_missing_ranks_are_named(
    gossip_run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "logs" / "version_7").mkdir()
    (tmp_path / "nothing").mkdir()
    metadata = json.loads((gossip_run / "metadata.json").read_text())
    (gossip_run / "metadata.json").write_text(json.dumps(metadata | {"world_size": 4}))
    given = [str(tmp_path / name) for name in ("absent", "nothing", "logs")]
    assert main(["report", *given, "--out", str(tmp_path / "out")]) == 0
    assert capsys.readouterr().err.splitlines() == [
        f"lightning-gossip report: skipped {tmp_path / 'absent'}: no such folder",
        f"lightning-gossip report: skipped {tmp_path / 'nothing'}: no event files",
        f"lightning-gossip report: {gossip_run}: found logs of only 2 of 4 ranks",
        f"lightning-gossip report: skipped {tmp_path / 'logs' / 'version_7'}: no event files",
    ]


def test_ddp_sends_no_logs_between_nodes_so_none_are_missing(tmp_path, capsys):
    write_run(tmp_path, [{"val_loss": [(10, 1.0)]}], strategy={"class": "x.DDPStrategy"}, world_size=2)
    [run] = read_runs([tmp_path]).values()
    assert (run.world_size, capsys.readouterr().err) == (2, "")


# Units and scales


def test_accuracy_is_in_percent_however_it_was_logged(gossip_run: Path, downpour_run: Path) -> None:
    runs = {"fraction": read_run(gossip_run), "percent": read_run(downpour_run)}
    accuracy, loss = report_plots.accuracy_and_loss(runs)
    assert accuracy.label == "Validation accuracy (%)"
    assert accuracy.curves["fraction"]["mean"].tolist() == [56.25, 81.25]
    assert accuracy.curves["percent"]["mean"].tolist() == [40.0, 60.0]
    assert accuracy.consensus["fraction"]["mean"].tolist() == pytest.approx([66.25, 86.25])
    assert (list(loss.curves), loss.consensus) == (["fraction"], {})


def test_bytes_and_waiting_are_scaled_to_the_unit_on_their_axis(gossip_run: Path, downpour_run: Path) -> None:
    runs = {"gossip": read_run(gossip_run), "downpour": read_run(downpour_run)}
    plots = {plot.name: plot for plot in report_plots.network(runs)}
    assert plots["traffic"].label.endswith("(MB)")
    assert plots["traffic"].curves["downpour"]["mean"].tolist() == pytest.approx([4.0, 8.0])
    assert plots["traffic"].curves["gossip"]["mean"].tolist() == pytest.approx([8.0, 16.0])
    assert plots["wait_seconds"].label.endswith("(ms)")
    assert plots["wait_seconds"].curves["downpour"]["mean"].tolist() == pytest.approx([500.0])
    assert plots["consensus_distance"].log
    assert plots["partner_distance"].log
    assert list(plots["staleness"].curves) == ["downpour"]


def test_a_run_that_diverged_at_once_stays_in_the_table(tmp_path: Path) -> None:
    run = read_run(write_run(tmp_path / "run", [{"val_loss": [(1, float("nan"))]}]))
    assert all(not plot.curves for plot in report_plots.accuracy_and_loss({"run": run}))
    row = final_numbers("a|b", run)
    assert np.isnan(row["val_loss"])
    assert "| a\\|b |" in Table.of_runs(pd.DataFrame([row])).as_markdown()


@pytest.mark.parametrize("name", ["lr_$LR_$SEED", pytest.param("_first <b>*try*", marks=pytest.mark.linux)])
def test_names_of_runs_and_tags_stay_text(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    drawn = []
    draw_text = RendererAgg.draw_text

    def spy(self: Any, gc: Any, x: Any, y: Any, text: str, *args: Any, ismath: bool, **kwargs: Any) -> None:
        drawn.append((text, ismath))
        draw_text(self, gc, x, y, text, *args, ismath=ismath, **kwargs)

    monkeypatch.setattr(RendererAgg, "draw_text", spy)
    run = write_run(tmp_path / name, [{"$a_$": [(1, 1.0), (2, 0.5)]}])
    assert main(["report", str(run), "--loss-tag", "$a_$", "--out", str(tmp_path / "out")]) == 0
    assert {(name, False), ("$a_$", False)} <= set(drawn)
    escaped = {"l": r"lr\_\$LR\_\$SEED", "_": r"\_first \<b>\*try\*"}[name[0]]
    assert f"| {escaped} |" in (tmp_path / "out" / "summary.md").read_text()
    page = (tmp_path / "out" / "report.html").read_text()
    [figure] = json.loads(page.partition('id="figures">')[2].partition("</script>")[0])
    assert figure["data"][0]["name"] == name.replace("<b>", "&lt;b&gt;"), "plotly reads tags"


def test_an_out_that_is_a_file_is_named(gossip_run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["report", str(gossip_run), "--out", str(gossip_run / "metadata.json")]) == 1
    assert "`out` must be a folder that can be written" in capsys.readouterr().err


@pytest.mark.parametrize(("steps", "is_averaged"), [(16, False), (100, True)])
def test_the_legend_speaks_of_averages_only_if_points_were_averaged(tmp_path, steps, is_averaged):
    waits = {"gossip/wait_seconds": [(step, 1.0) for step in range(steps)]}
    [plot] = [each for each in report_plots.network({"": read_run(write_run(tmp_path, [waits]))}) if each.curves]
    assert (len(plot.curves[""]) < steps, "averaged" in plot.caption(False, False)) == (is_averaged, is_averaged)
