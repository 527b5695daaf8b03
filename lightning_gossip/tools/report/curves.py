"""Data for the plots of a report: for each quantity one curve per run, and from these one per group."""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product

import numpy as np
import pandas as pd

from lightning_gossip.tools.event_files import Run
from lightning_gossip.tools.plot_style import MANY_COLOURS
from lightning_gossip.tools.report.groups import Group, arguments_of
from lightning_gossip.tools.report.traffic import COUNTED, bytes_at, traffic_of

_WINDOWS = 25  # number of spans over which noisy quantities are averaged
_MARKERS_A_LINE = 10
_SUBJECTS = {"consensus": "consensus model", "replica": "replicas", "first replica": "first replica"}
_CHANGES = ("gossip/lost", "gossip/joined")
_TRAFFIC = "Sent and received per rank ({})"
_BYTE_UNITS = ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB"), (1.0, "B"))


@dataclass(frozen=True)
class Plot:
    """One quantity of several runs.

    Args:
        name: beginning of the file name.
        label: label of the vertical axis, with the unit.
        curves: result of :meth:`Run.curve` by the run's label, for each run that has this quantity. The further
            column ``measured`` is False for a point that is interpolated, which gets no marker. See also
            :func:`over_seeds`.
        consensus: curves of the consensus model, if they were logged in addition to the replicas'.
        log: whether the vertical axis is logarithmic.
        from_zero: whether a linear vertical axis begins at 0.
        note: processing of the values, for the legend.
        subjects: evaluated model of each run (consensus or replicas).
        traffic: label of the horizontal axis, if that shows the curves' column ``bytes`` instead of steps or time.
        traffic_kinds: how the traffic of each run was found, unless all of it was counted.
        limits: range of the vertical axis; None for that of all values.
        is_final: whether each curve has only its last point.
    """

    name: str
    label: str
    curves: Mapping[str, pd.DataFrame]
    consensus: Mapping[str, pd.DataFrame] = field(default_factory=dict)
    log: bool = False
    from_zero: bool = False
    note: str = ""
    subjects: Mapping[str, str] = field(default_factory=dict)
    traffic: str = ""
    traffic_kinds: Mapping[str, str] = field(default_factory=dict)
    limits: tuple[float, float] | None = None
    is_final: bool = False

    def entry(self, label: str) -> str:
        """Return the legend's text for a curve. It names the evaluated model only if other curves show another."""
        subject = "" if self._common_subject else self.subjects.get(label, "")
        text = f"{label}, {subject}" if subject else label
        kind = self.traffic_kinds.get(label)
        return f"{text} (traffic: {kind})" if kind else text

    @property
    def has_log_traffic(self) -> bool:
        """Whether the horizontal axis shows traffic, and is logarithmic because the curves end far apart."""
        if not self.traffic:
            return False
        ends = [curve["bytes"].iloc[-1] for curve in self.curves.values()]
        return bool(max(ends) > 10 * min(ends) > 0)

    def caption(self, dashes: bool, moments: bool) -> str:
        """Return what the lines mean, also the ``dashes`` of consensus models and the ``moments`` of losses."""
        counts = sorted({int(curve["runs"].iloc[0]) for curve in self.curves.values() if "runs" in curve})
        of_ranks = any((curve["ranks"] > 1).any() for curve in self.curves.values() if "runs" not in curve)
        notes = [self._common_subject, self.note]
        if counts:
            notes.append(f"mean ± standard deviation of {' or '.join(map(str, counts))} runs")
        if of_ranks:
            notes.append(f"{'single runs: ' if counts else ''}mean over ranks (line), min–max (band)")
        if dashes:
            notes.append("consensus model (dashes)")
        if moments:
            notes.append("a rank is lost (dots), or joins (dashes and dots)")
        return "; ".join(filter(None, notes))

    @property
    def _common_subject(self) -> str:
        subjects = {self.subjects.get(label, "") for label in self.curves} - {""}
        return subjects.pop() if len(subjects) == 1 else ""


def over_seeds(plot: Plot, groups: Sequence[Group]) -> Plot:
    """Return ``plot`` with a curve for each group in place of its runs'.

    The curve of several runs has their number in the column ``runs``. Its ``low`` and ``high`` are a standard deviation
    away from their mean. It covers the steps that all of them have reached, so a run that diverges leaves a gap.
    Runs that have not finished are left out, unless the group has no others.
    """
    drawn = {group.label: group.finished or group.runs for group in groups}

    def merged(curves: Mapping[str, pd.DataFrame]) -> dict[str, pd.DataFrame]:
        found = {group: [curves[label] for label in runs if label in curves] for group, runs in drawn.items()}
        return _drawable({label: _mean_of_runs(each, plot.log) for label, each in found.items() if each})

    subjects = {group.label: plot.subjects.get(next(iter(group.runs)), "") for group in groups}
    kinds = {}
    for group, runs in drawn.items():
        kinds[group] = " or ".join(sorted({plot.traffic_kinds.get(label, "") for label in runs} - {""}))
    curves = merged(plot.curves)
    return replace(plot, curves=curves, consensus=merged(plot.consensus), subjects=subjects, traffic_kinds=kinds)


def _mean_of_runs(curves: Sequence[pd.DataFrame], log: bool) -> pd.DataFrame:
    if len(curves) == 1:
        return curves[0]
    first = max(curve["step"].iloc[0] for curve in curves)
    last = min(curve["step"].iloc[-1] for curve in curves)
    steps = np.unique(np.concatenate([curve["step"] for curve in curves]))
    steps = steps[(steps >= first) & (steps <= last)]
    columns = [name for name in ("step", "seconds", "bytes", "mean") if name in curves[0]]
    if len(steps):
        values = {name: [np.interp(steps, curve["step"], curve[name]) for curve in curves] for name in columns}
    else:  # such as one test at the end of runs of unequal length
        values = {name: [curve[name].to_numpy()[-1:] for curve in curves] for name in columns}
    merged = pd.DataFrame({name: np.mean(each, axis=0) for name, each in values.items()})
    deviation = np.std(values["mean"], axis=0, ddof=1)
    low = merged["mean"] - deviation
    if log:
        low = low.where(low > 0, np.min(values["mean"], axis=0))
    measured = merged["step"].isin(curves[0]["step"][curves[0]["measured"]]) | (len(merged) == 1)
    return merged.assign(low=low, high=merged["mean"] + deviation, runs=len(curves), measured=measured)


def has_band(curve: pd.DataFrame) -> bool:
    """Whether a curve is the mean of several runs or ranks."""
    return "runs" in curve or bool((curve["ranks"] > 1).any())


def accuracy_and_loss(
    runs: Mapping[str, Run], accuracy_tag: str | None = None, loss_tag: str | None = None
) -> list[Plot]:
    """Return the plots of validation accuracy and loss. If a tag is ``None``, it is found for each run.

    Runs without a validation loss show their training loss, in a third plot if other runs have one.
    """
    plots = []
    for name, quantity, given in (("accuracy", "acc", accuracy_tag), ("loss", "loss", loss_tag)):
        tags = {label: given or run.validation_tag(quantity) for label, run in runs.items()}
        models = {label: _models_of(run, tags[label]) for label, run in runs.items()}
        curves = _evaluations({label: each.solid for label, each in models.items()}, tags)
        dashed = {label: each.dashed for label, each in models.items() if each.dashed is not None}
        own_tags = {label: run.validation_tag(quantity, consensus=True) for label, run in runs.items()}
        consensus = _evaluations(dashed, tags) | _evaluations(runs, own_tags)
        axis = f"Validation {name}" if given is None else given
        if name == "accuracy":
            axis += " (%)"
            curves, consensus = (
                {label: as_percent(curve) for label, curve in family.items()} for family in (curves, consensus)
            )
        subjects = {label: _SUBJECTS.get(each.subject, "") for label, each in models.items()}
        plots.append(Plot(name, axis, curves, consensus if curves else {}, subjects=subjects))
    tags = {label: run.training_loss_tag() for label, run in runs.items()}
    if loss_tag is None:
        training = _interpolated(runs, tags)
        if training:
            name = "train_loss" if plots[-1].curves else plots.pop().name
            plots.append(Plot(name, "Training loss", training))
    return plots


def metrics(runs: Mapping[str, Run], tags: Sequence[str], taken: Sequence[str] = ()) -> list[Plot]:
    """Return a plot of the logged values of each tag. Its name suits a file, and is not among those ``taken``."""
    names = set(taken)
    plots = []
    for tag in tags:
        name = re.sub(r"[^a-z0-9]+", "_", tag.lower()).strip("_")[:100] or "metric"
        while name in names:
            name += "_"
        names.add(name)
        models = {label: _models_of(run, tag) for label, run in runs.items()}
        of_runs = dict.fromkeys(runs, tag)
        solid = _interpolated({label: each.solid for label, each in models.items()}, of_runs)
        dashed = _interpolated({label: each.dashed for label, each in models.items() if each.dashed}, of_runs)
        plots.append(Plot(name, tag, solid, dashed))
    return plots


@dataclass(frozen=True)
class _Models:
    """The values of a run that a plot shows as the ``solid`` curve of ``subject``, and as a ``dashed`` consensus."""

    solid: Run
    subject: str
    dashed: Run | None = None


def _models_of(run: Run, tag: str | None) -> _Models:
    """Divide the evaluations with ``tag`` by their model, so that no curve has the label of another one."""
    parts = {model: part for model, part in run.by_model().items() if len(part.last(tag))}
    if "replica" in parts:
        return _Models(parts["replica"], "replica", parts.get("consensus"))
    return _Models(run, next(iter(parts)) if len(parts) == 1 else "")


def against_traffic(plot: Plot, runs: Mapping[str, Run]) -> Plot:
    """Return ``plot`` against the bytes that a rank has sent and received, for the runs that have them."""
    traffic = _traffic(runs)

    def with_bytes(curves: Mapping[str, pd.DataFrame]) -> dict[str, pd.DataFrame]:
        known = {label: curve for label, curve in curves.items() if label in traffic.curves}
        return {label: c.assign(bytes=bytes_at(c["step"], traffic.curves[label])) for label, c in known.items()}

    curves = with_bytes(plot.curves)
    consensus = with_bytes(plot.consensus)
    return replace(plot, curves=curves, consensus=consensus, traffic=traffic.label, traffic_kinds=traffic.traffic_kinds)


def final_against_traffic(plot: Plot, runs: Mapping[str, Run]) -> Plot:
    """Return the last value of each finished run in ``plot``, if it is finite, against the traffic of the whole run."""
    traffic = _traffic(runs)
    points = {}
    for label, curve in plot.curves.items():
        if label in traffic.curves and runs[label].has_finished is not False:
            points[label] = curve.tail(1).assign(bytes=traffic.curves[label]["mean"].iloc[-1], measured=True)
    final = Plot(f"final_{plot.name}", plot.label, _drawable(points), note="final values", subjects=plot.subjects)
    return replace(final, traffic=traffic.label, traffic_kinds=traffic.traffic_kinds, is_final=True)


def _traffic(runs: Mapping[str, Run]) -> Plot:
    """Return the plot of the bytes that a rank has sent and received."""
    found = {label: traffic_of(run) for label, run in runs.items()}
    known = _drawable({label: each.curve for label, each in found.items()})
    largest = max((float(np.nanmax(curve["high"])) for curve in known.values()), default=0.0)
    scale, unit = next((pair for pair in _BYTE_UNITS if largest >= pair[0]), _BYTE_UNITS[-1])
    curves = {label: _scaled(curve, 1 / scale) for label, curve in known.items()}
    kinds = {label: each.kind for label, each in found.items() if each.kind and each.kind != COUNTED}
    return Plot("traffic", _TRAFFIC.format(unit), curves, from_zero=True, traffic_kinds=kinds)


def network(runs: Mapping[str, Run]) -> list[Plot]:
    """Return the plots of consensus and partner distance, traffic, waiting, staleness and lags."""

    def noisy(name: str, label: str, factor: float = 1.0) -> Plot:
        curves = {run: _scaled(curve, factor) for run, curve in _logged(runs, name, _WINDOWS).items()}
        is_averaged = any(run.most_values(run.monitor_tag(name)) > _WINDOWS for run in runs.values())
        return Plot(name, label, curves, note="averaged over windows of steps" if is_averaged else "")

    return [
        _consensus_distance(runs),
        replace(noisy("partner_distance", "Peer distance (relative)"), log=True),
        _traffic(runs),
        replace(noisy("wait_seconds", "Waiting time per step (ms)", 1e3), from_zero=True),
        replace(noisy("staleness", "Staleness (updates by others)"), from_zero=True),
        noisy("partner_step_lag", "Peer lag (steps)"),
        Plot("busy", "Share of rounds without a peer", _logged(runs, "busy"), from_zero=True),
    ]


def _consensus_distance(runs: Mapping[str, Run]) -> Plot:
    """Return the plot of the distance at each validation, for the runs in which no round resets it.

    In the others, it would mostly show how many steps a validation has come after a round.
    """
    drifting = {label: run for label, run in runs.items() if not _averages_all_replicas(run)}
    distance = _evaluations(drifting, _tags(drifting, "consensus_distance"))
    note = "without runs that average all replicas in rounds" if len(drifting) < len(runs) else ""
    return Plot("consensus_distance", "Consensus distance (relative)", distance, log=True, note=note)


def _averages_all_replicas(run: Run) -> bool:
    """Whether a run has rounds, as LocalSGD and DiLoCo do, or is one pair that meets halfway."""
    arguments = arguments_of(run)
    if run.strategy in ("LocalSGDStrategy", "DiLoCoStrategy") or "fragments" in arguments:  # or a subclass
        return True
    is_one_pair = "peers" in arguments and run.world_size == 2 * arguments.get("replica_size", 1)
    meets_halfway = arguments.get("alpha", 0.5) == 0.5 and arguments.get("mixing") is None
    is_always_apart = arguments.get("period", 1) == 1 and any(map(arguments.get, ("overlap", "delay", "asynchronous")))
    return is_one_pair and meets_halfway and not is_always_apart


def as_percent(curve: pd.DataFrame) -> pd.DataFrame:
    """Return the curve in percent. If no value is above 1, the values are fractions and are multiplied by 100."""
    return _scaled(curve, 100.0 if np.nanmax(curve["high"]) <= 1.0 else 1.0)


def changes(runs: Iterable[Run], against: str) -> list[tuple[str, float]]:
    """Return the times at which ranks were lost or joined: the tag, and the step or second of its first new value."""
    found = []
    for run, tag in product(runs, _CHANGES):
        if (curve := run.curve(tag)) is not None:
            most = curve["high"].cummax()
            found += [(tag, float(moment)) for moment in curve[against][most > most.shift(fill_value=0)]]
    return found


def marked(curve: pd.DataFrame, phase: float = 0.0) -> np.ndarray:
    """Return which points of a curve get a marker: about ten measured ones, shifted by ``phase`` of their distance."""
    measured = np.flatnonzero(curve["measured"])
    every = max(1, len(measured) // _MARKERS_A_LINE)
    return np.isin(np.arange(len(curve)), measured[int(phase * every) :: every])


def colour(number: int) -> str:
    """Return the colour of a group in all plots."""
    return MANY_COLOURS[number % len(MANY_COLOURS)]


def _evaluations(runs: Mapping[str, Run], tags: Mapping[str, str | None]) -> dict[str, pd.DataFrame]:
    found = _drawable({label: run.evaluations(tags[label]) for label, run in runs.items()})
    return {label: curve.assign(measured=True) for label, curve in found.items()}


def _logged(runs: Mapping[str, Run], name: str, windows: int | None = None) -> dict[str, pd.DataFrame]:
    """Return the curves of a quantity that ``GossipMonitor`` logs during training."""
    return _interpolated(runs, _tags(runs, name), windows)


def _interpolated(
    runs: Mapping[str, Run], tags: Mapping[str, str | None], windows: int | None = None
) -> dict[str, pd.DataFrame]:
    found = _drawable({label: run.curve(tags[label], windows) for label, run in runs.items()})
    for label, curve in found.items():
        curve["measured"] = bool(windows) or runs[label].ranks_at(tags[label], curve["step"]) == curve["ranks"]
    return found


def _tags(runs: Mapping[str, Run], name: str) -> dict[str, str]:
    return {label: run.monitor_tag(name) for label, run in runs.items()}


def _drawable(curves: Mapping[str, pd.DataFrame | None]) -> dict[str, pd.DataFrame]:
    # a curve has only nan if the run diverged at once
    return {label: curve for label, curve in curves.items() if curve is not None and curve["mean"].notna().any()}


def _scaled(curve: pd.DataFrame, factor: float) -> pd.DataFrame:
    return curve.assign(**{column: curve[column] * factor for column in ("mean", "low", "high")})
