"""Missing packages of the extra `report`: outputs that need them are skipped and named, all others are written."""

import sys
import tomllib
from pathlib import Path

import pytest
from written_runs import GOSSIP, write_run

from lightning_gossip.__main__ import main
from lightning_gossip.tools.extras import PACKAGES, without_missing

IMPORTED_BY = {
    "matplotlib": ("report.figures", "plan.plots"),
    "pandas": ("report.command", "event_files"),
    "plotly": ("report.page",),
    "tbparse": ("report.command", "event_files"),
}
PLAN = ("plan", "--parameters", "1k", "--ranks", "4", "--mbit", "200", "--step-ms", "28.4")
TABLES = {"groups.csv", "groups.md", "groups.tex", "summary.csv", "summary.md"}


def hide(monkeypatch: pytest.MonkeyPatch, *packages: str) -> None:
    """Make imports of packages fail, as if they were not installed."""
    for package in packages:
        monkeypatch.setitem(sys.modules, package, None)
        for module in IMPORTED_BY[package]:
            monkeypatch.delitem(sys.modules, f"lightning_gossip.tools.{module}", raising=False)


def test_the_package_list_matches_the_report_extra() -> None:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert sorted(entry.partition(">=")[0] for entry in project["optional-dependencies"]["report"]) == sorted(PACKAGES)
    assert set(IMPORTED_BY) == set(PACKAGES)


@pytest.mark.long
@pytest.mark.parametrize("missing", [("plotly",), ("matplotlib",), ("matplotlib", "plotly")])
def test_a_report_leaves_out_what_a_missing_package_draws(
    missing: tuple[str, ...], tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    write_run(tmp_path / "run", [GOSSIP, GOSSIP])
    hide(monkeypatch, *missing)
    assert main(["report", str(tmp_path / "run"), "--out", str(tmp_path / "out")]) == 0
    written = {file.name for file in (tmp_path / "out").iterdir()}
    assert written >= TABLES
    assert ("report.html" in written) == ("plotly" not in missing)
    assert ("accuracy_vs_updates.png" in written) == ("matplotlib" not in missing)
    printed = capsys.readouterr()
    assert {Path(line).name for line in printed.out.splitlines()} == written
    left_out = {"matplotlib": "the figures are left out", "plotly": "report.html is left out"}
    assert printed.err.splitlines() == [
        f"lightning-gossip report: {package} is not installed, so {left_out[package]}."
        " Install it: pip install 'lightning-gossip[report]'"
        for package in missing
    ]


@pytest.mark.parametrize("missing", ["pandas", "tbparse"])
def test_without_a_package_that_reads_runs_there_is_no_report(
    missing: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    hide(monkeypatch, missing)
    assert main(["report", str(tmp_path), "--out", str(tmp_path / "out")]) == 1
    assert f"{missing} is not installed, so no run can be read. Install it: pip" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()


@pytest.mark.long
def test_a_plan_needs_matplotlib_for_its_picture_only(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    hide(monkeypatch, "pandas", "plotly", "tbparse")
    assert main([*PLAN, "--out", str(tmp_path / "all")]) == 0
    assert {file.name for file in (tmp_path / "all").iterdir()} == {"plan.csv", "plan.png"}
    assert capsys.readouterr().err == ""
    hide(monkeypatch, "matplotlib")
    assert main([*PLAN, "--out", str(tmp_path / "without")]) == 0
    assert [file.name for file in (tmp_path / "without").iterdir()] == ["plan.csv"]
    printed = capsys.readouterr()
    assert "recommended: " in printed.out
    assert "matplotlib is not installed, so plan.png is left out" in printed.err


def test_other_missing_packages_are_errors() -> None:
    with pytest.raises(ModuleNotFoundError, match="no_such_package"), without_missing("report", "it goes on"):
        import no_such_package  # noqa: F401
