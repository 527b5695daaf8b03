"""``lightning-gossip report``: compare runs in plots and tables.

pandas and tbparse read the runs. matplotlib draws the figures, and plotly the page. If one of these two is missing,
the other output is still written.
"""

import os
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from lightning_gossip.arguments import make_folder
from lightning_gossip.tools.event_files import (
    VALIDATION_WORDS,
    Run,
    UnreadableRunError,
    choose_tag,
    find_runs,
    read_run,
)
from lightning_gossip.tools.extras import without_missing
from lightning_gossip.tools.report import curves
from lightning_gossip.tools.report.baseline import compared, target_of
from lightning_gossip.tools.report.groups import arguments_of, group_runs
from lightning_gossip.tools.report.numbers import table_of_groups, table_of_runs
from lightning_gossip.tools.report.pairing import pairing_of
from lightning_gossip.tools.report.ranges import Axes, zoomed
from lightning_gossip.tools.report.resumes import chains_of
from lightning_gossip.tools.report.tables import Table, as_csv


def write_report(
    paths: Sequence[Path],
    out: Path,
    accuracy_tag: str | None = None,
    loss_tag: str | None = None,
    *,
    metrics: Sequence[str] = (),
    settings: Sequence[str] | None = None,
    labels: Sequence[tuple[Path, str]] = (),
    baseline: str | None = None,
    time_ratio: bool = False,
    axes: Axes | None = None,
) -> list[Path]:
    """Write figures of the groups of runs, their table ``groups``, the table ``summary`` of runs, and ``report.html``.

    Runs that cannot be read are listed on stderr.

    Args:
        paths: run folders, or folders that contain some.
        out: folder for the results; created if it does not exist.
        accuracy_tag: tag of the validation accuracy; ``None`` finds it by its name in each run. A tag whose name is
            not that of a validation accuracy counts among ``metrics``.
        loss_tag: tag of the validation loss, likewise.
        metrics: further tags to plot and tabulate, under their own names and with their logged values.
        settings: the settings that tell groups apart; ``None`` for all that differ.
        labels: folders, each with the label of the group that its runs form.
        baseline: the label of the group with which the others are compared; None for the group of DDP that has
            a group's settings.
        time_ratio: whether to compare the times of runs on one host too.
        axes: limits and logarithmic axes of plots.

    Returns:
        The written files; empty if no run could be read.

    Raises:
        ValueError: if ``out`` cannot be a folder, or an argument names a setting, folder, group or plot that is
            not there.
    """
    runs = read_runs(paths, settings)
    if not runs:
        return []
    groups = group_runs(runs, settings, labels)
    pairing = pairing_of(groups, baseline)
    for sentence in pairing.unmatched:
        _complain(sentence)
    given = list(dict.fromkeys(filter(None, (accuracy_tag, loss_tag, *metrics))))
    _name_what_is_missing(runs, given)
    accuracy_tag = choose_tag([accuracy_tag or ""], "acc", VALIDATION_WORDS)
    loss_tag = choose_tag([loss_tag or ""], "loss", VALIDATION_WORDS)
    metrics = [tag for tag in given if tag in metrics or tag not in (accuracy_tag, loss_tag)]
    axes = axes or Axes()

    def of_groups(plots: Iterable[curves.Plot]) -> list[curves.Plot]:
        merged = (curves.over_seeds(axes.applied_to(plot), groups) for plot in plots)
        return [plot for plot in merged if plot.curves]

    of_runs = curves.accuracy_and_loss(runs, accuracy_tag, loss_tag)
    of_network = curves.network(runs)
    of_runs += curves.metrics(runs, metrics, taken=[plot.name for plot in (*of_runs, *of_network)])
    results = list(map(zoomed, of_groups(of_runs)))
    network = of_groups(curves.final_against_traffic(plot, runs) for plot in of_runs)
    network += map(zoomed, of_groups(curves.against_traffic(plot, runs) for plot in of_runs))
    network += of_groups(of_network)
    axes.check([*results, *network])
    make_folder("out", out)
    written: list[Path] = []
    with without_missing("report", "the figures are left out"):
        from lightning_gossip.tools.report.figures import draw

        for plot in results:
            written += draw(plot, groups, out, against="step")
            written += draw(plot, groups, out, against="seconds")
        for plot in network:
            written += draw(plot, groups, out)

    run_numbers = table_of_runs(groups, accuracy_tag, loss_tag, metrics)
    target = None
    if pairing.baselines:
        target = target_of(run_numbers, pairing, accuracy_tag, loss_tag)
        run_numbers = compared(run_numbers, groups, pairing, target, metrics, time_ratio=time_ratio)
    group_numbers = table_of_groups(groups, run_numbers)
    run_table = Table.of_runs(run_numbers, metrics)
    group_table = Table.of_groups(group_numbers, list(groups[0].settings), metrics, target, pairing.settings)
    with without_missing("report", "report.html is left out"):
        from lightning_gossip.tools.report.page import write_page

        written.append(write_page([*results, *network], groups, group_table, run_table, out / "report.html"))
    texts = {
        "groups.csv": as_csv(group_numbers),
        "groups.md": group_table.as_markdown(),
        "groups.tex": group_table.as_latex(),
        "summary.csv": as_csv(run_numbers),
        "summary.md": run_table.as_markdown(),
    }
    for name, text in texts.items():
        (out / name).write_text(text, encoding="utf-8")
    return [*written, *(out / name for name in texts)]


def read_runs(paths: Sequence[Path], settings: Sequence[str] | None = None) -> dict[str, Run]:
    """Return the runs in ``paths`` without repetitions, by their label for legends. Unreadable ones go to stderr.

    A run includes the folders in which it was resumed with the same ``settings``, which by default are all.
    """
    runs: dict[Path, Run] = {}
    for path in paths:
        try:
            folders = list(find_runs(path))
        except (UnreadableRunError, OSError) as error:
            _complain(f"skipped {path}: {error}")
            continue
        if not folders:
            _complain(f"skipped {path}: no event files")
        for folder in folders:
            if folder.resolve() in runs:
                continue
            try:
                run = read_run(folder)
            except (UnreadableRunError, OSError) as error:
                _complain(f"skipped {folder}: {error}")
                continue
            for loss in run.unread:
                _complain(f"{folder}: {loss}")
            expected = run.metadata.get("world_size")
            sends_logs = "evaluate" in arguments_of(run)  # under Lightning's strategies, each node keeps its own
            if sends_logs and isinstance(expected, int) and expected > len(run.ranks):
                _complain(f"{folder}: found logs of only {len(run.ranks)} of {expected} ranks")
            runs[folder.resolve()] = run
    runs = {chain[0].path.resolve(): _joined(chain) for chain in chains_of(runs.values(), settings)}
    common = os.path.commonpath([path.parent for path in runs] or [Path()])
    return {
        _label(os.path.relpath(path, common), part): part for path, run in runs.items() for part in run.for_report()
    }


def _joined(chain: Sequence[Run]) -> Run:
    first, *resumes = chain
    for resume in resumes:
        _complain(f"{resume.path} continues {first.path}, so they count as one run")
    return read_run(*(run.path for run in chain)) if resumes else first


def _name_what_is_missing(runs: Mapping[str, Run], tags: Sequence[str]) -> None:
    for tag in tags:
        if not any(len(run.last(tag)) for run in runs.values()):
            known = ", ".join(sorted(set().union(*(run.tags for run in runs.values()))))
            _complain(f"no run has the tag {tag!r}; there are: {known}")
    for run in runs.values():
        if run.has_finished is False:
            _complain(f"{run.path} has not finished, so it is left out of its group's final values")
        if run.monitor_tag("bytes_sent") in run.tags and run.received_tag() not in run.tags:
            _complain(f"{run.path} has not logged the bytes that it received, so its traffic is left out")


def _label(folder: str, run: Run) -> str:
    """Return a label for a run: the part of its path that differs from the others, its prefix and its strategy."""
    name = folder + (f", {run.prefix[:-1]}" if run.prefix else "")
    strategy = run.strategy.removesuffix("Strategy")
    return f"{name} ({strategy})" if strategy else name


def _complain(message: str) -> None:
    print(f"lightning-gossip report: {message}", file=sys.stderr)
