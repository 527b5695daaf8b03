"""Groups of runs that differ only in their seed, named by the settings in which the groups differ."""

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path, PurePath
from typing import Any

import pandas as pd

from lightning_gossip.formats.run_folders import strategy_arguments
from lightning_gossip.tools.event_files import Run

Settings = dict[str, str]
"""The values of a run's settings as text, by their names. None is an empty text."""

_STRATEGIES = {"ElasticGossip": "Elastic gossip", "Gossip": "Gossiping SGD", "SingleDevice": "One device"}
_SEED = re.compile(r"(?:.*[._])?seed")
_LONGEST_VALUE = 40


@dataclass(frozen=True)
class Group:
    """Repetitions of one experiment.

    Attributes:
        label: the name with the settings, for legends. No other group has it.
        name: the strategy, or the user's label.
        settings: those that tell the groups apart, and that all runs of this one share.
        runs: the runs by their own labels.
    """

    label: str
    name: str
    settings: Settings
    runs: Mapping[str, Run]

    @property
    def finished(self) -> dict[str, Run]:
        """The runs without those that are known not to have finished."""
        return _finished(self.runs)

    def values_of(self, setting: str) -> set[str]:
        """Return the runs' values of a setting. A hyperparameter precedes a strategy's argument of the same name."""
        recorded = map(_recorded, self.runs.values())
        return {own.get(f"hparams.{setting}", own.get(setting, "")) for own in recorded}


def group_runs(
    runs: Mapping[str, Run], shown: Sequence[str] | None = None, labels: Sequence[tuple[Path, str]] = ()
) -> list[Group]:
    """Divide ``runs`` into groups with the same strategy and settings, and with different seeds.

    Runs with the same seed, or with none, may differ in something that is not recorded. They are told apart by their
    experiment's folder, or else stay single.

    Args:
        runs: runs by their labels.
        shown: the only settings that count; None for all that differ.
        labels: folders, each with a label. All runs with the same label form one group.

    Raises:
        ValueError: if no run has a setting in ``shown``, or no run lies in a folder of ``labels``.
    """
    settings = {label: _settings_of(run) for label, run in runs.items()}
    known = list(dict.fromkeys(name for own in settings.values() for name in own))
    if shown is None:
        shown = _differing(known, runs, settings)
    elif unknown := [name for name in shown if name not in known]:
        raise ValueError(f"no run has the setting {unknown[0]!r}; there are: {', '.join(known)}")
    values = {label: {name: own.get(name, "") for name in shown} for label, own in settings.items()}
    values = {label: _with_lr_factor(own, runs[label]) for label, own in values.items()}
    given = _given_labels(runs, labels)

    def experiment(label: str) -> Hashable:
        return given.get(label) or (runs[label].strategy, *values[label].values())

    groups = []
    for alike in _divided(runs, experiment):
        shared = _shared([values[label] for label in alike])
        if name := given.get(next(iter(alike))):
            groups.append(Group(name, name, shared, alike))
        else:
            groups += [_described(part, shared, folder) for folder, part in _repetitions(alike)]
    return _with_unique_labels(groups)


def arguments_of(run: Run) -> dict[str, Any]:
    """Return the recorded arguments of a run's strategy."""
    strategy = run.metadata.get("strategy")
    return strategy_arguments(strategy.get("arguments", {}) if isinstance(strategy, dict) else {})


def _lr_factor(run: Run) -> float | None:
    """Return the factor that ``adaptive_lr_scale`` has put on the steps; None if the logger has not recorded it."""
    starts = (*run.metadata.get("earlier", ()), run.metadata)  # a later script may only have evaluated
    factors = [start["adaptive_lr_scale"] for start in starts if "adaptive_lr_scale" in start]
    return factors[-1] if factors else None


def _with_lr_factor(settings: Settings, run: Run) -> Settings:
    """Return ``settings`` with the factor that "auto" has chosen. It still differs from the same factor given."""
    factor = _lr_factor(run)
    if settings.get("adaptive_lr_scale") != "auto" or factor is None:
        return settings
    return settings | {"adaptive_lr_scale": f"{factor:.3g} (auto)"}


def _recorded(run: Run) -> Settings:
    """Return the strategy's arguments, the number of ranks and the module's hyperparameters."""
    arguments = arguments_of(run)
    if _lr_factor(run) == 1:  # the argument has had no effect, as with SGD
        arguments["adaptive_lr_scale"] = 1
    values = {"prefix": run.prefix[:-1], "ranks": run.world_size, "seed": run.metadata.get("seed")}
    values |= {f"strategy.{name}" if name in values else name: value for name, value in arguments.items()}
    values.pop("replicas_per_node", None)  # `ranks` says it
    for key, value in pd.json_normalize(run.hparams).to_dict("list").items():
        name = str(key).removesuffix(".")  # that of a module's class
        values[f"hparams.{name}" if name in values else name] = value[0]
    return {name: "" if value in (None, "null") else str(value) for name, value in values.items()}


def _settings_of(run: Run) -> Settings:
    return {name: value for name, value in _recorded(run).items() if not _SEED.fullmatch(name)}


def _seeds_of(run: Run) -> tuple[str, ...]:
    return tuple(value for name, value in _recorded(run).items() if _SEED.fullmatch(name))


def seed_of(run: Run) -> str | None:
    """Return the seeds that a run under any strategy would have recorded alike, as one text; None if it has none."""
    seeds = {name: value for name, value in _recorded(run).items() if _SEED.fullmatch(name) and value}
    seeds.pop("strategy.seed", None)
    return " ".join(sorted(set(seeds.values()))) or None


def are_one_experiment(run: Run, other: Run, shown: Sequence[str] | None) -> bool:
    """Whether two runs have the same strategy, seeds and settings; of the settings, those ``shown`` unless None."""

    def identity(each: Run) -> tuple[object, ...]:
        settings = {name: value for name, value in _settings_of(each).items() if shown is None or name in shown}
        return each.strategy, _seeds_of(each), settings

    return identity(run) == identity(other)


def _finished(runs: Mapping[str, Run]) -> dict[str, Run]:
    return {label: run for label, run in runs.items() if run.has_finished is not False}


def _differing(names: Iterable[str], runs: Mapping[str, Run], settings: Mapping[str, Settings]) -> list[str]:
    """Return the settings that have several values. That a strategy lacks another one's argument is no difference."""
    differing = []
    for name in names:
        strategies = {runs[label].strategy for label, own in settings.items() if own.get(name)}
        values = {own.get(name, "") for label, own in settings.items() if runs[label].strategy in strategies}
        is_unset_elsewhere = any(own.get(name) == "" and runs[label].strategy for label, own in settings.items())
        if len(values) + is_unset_elsewhere > 1:
            differing.append(name)
    return [name for name in differing if not _follows_from_class(name, differing, settings.values())]


def _follows_from_class(name: str, differing: Sequence[str], settings: Iterable[Settings]) -> bool:
    """Whether a setting is an attribute of a module, and differs only between the module's classes."""
    owners = [other for other in differing if name.startswith(f"{other}.")]
    values = {tuple(own.get(each) for each in (name, *owners)) for own in settings}
    classes = {row[1:] for row in values}
    return bool(owners) and len(values) == len(classes)


def _given_labels(runs: Mapping[str, Run], labels: Sequence[tuple[Path, str]]) -> dict[str, str]:
    given: dict[str, str] = {}
    for folder, text in labels:
        within = [label for label, run in runs.items() if run.path.resolve().is_relative_to(folder.resolve())]
        if not within:
            raise ValueError(f"the label {text!r} is for {folder}, but none of the runs lies in that folder")
        given |= dict.fromkeys(within, text)
    return given


def _divided(runs: Mapping[str, Run], key: Callable[[str], Hashable]) -> list[dict[str, Run]]:
    parts: dict[Hashable, dict[str, Run]] = defaultdict(dict)
    for label, run in runs.items():
        parts[key(label)][label] = run
    return list(parts.values())


def _repetitions(runs: Mapping[str, Run]) -> list[tuple[str, Mapping[str, Run]]]:
    """Divide runs with equal settings until each part has different seeds; give the folder that tells a part apart."""
    if _have_different_seeds(runs):
        return [("", runs)]
    parts: list[tuple[str, Mapping[str, Run]]] = []
    for siblings in _divided(runs, lambda label: runs[label].path.parent):
        if len(siblings) > 1 and _have_different_seeds(siblings):
            parts.append((PurePath(_folder(siblings)).parent.as_posix(), siblings))
        else:
            parts += [(_folder({label: run}), {label: run}) for label, run in siblings.items()]
    return parts


def _have_different_seeds(runs: Mapping[str, Run]) -> bool:
    counted = _finished(runs) or runs  # a seed that failed may have been trained again
    return len({_seeds_of(run) for run in counted.values()}) == len(counted)


def _folder(runs: Mapping[str, Run]) -> str:
    """Return the first run's label without its strategy."""
    label, run = next(iter(runs.items()))
    return label.removesuffix(f" ({run.strategy.removesuffix('Strategy')})")


def _shared(settings: Sequence[Settings]) -> Settings:
    first = settings[0]
    return {name: value if all(other[name] == value for other in settings) else "" for name, value in first.items()}


def _described(runs: Mapping[str, Run], settings: Settings, folder: str) -> Group:
    strategy = next(iter(runs.values())).strategy.removesuffix("Strategy")
    name = ", ".join(filter(None, (_STRATEGIES.get(strategy, strategy), folder))) or _folder(runs)
    words = [f"{setting} {shortened(value)}" for setting, value in settings.items() if value]
    return Group(", ".join([name, *words]), name, settings, runs)


def shortened(value: str) -> str:
    """Return a setting's value, or the end of a long one, where paths differ."""
    return value if len(value) <= _LONGEST_VALUE else "…" + value[1 - _LONGEST_VALUE :]


def _with_unique_labels(groups: Sequence[Group]) -> list[Group]:
    counts = Counter(group.label for group in groups)
    return [
        group if counts[group.label] == 1 else replace(group, label=f"{group.label}, {_folder(group.runs)}")
        for group in groups
    ]
