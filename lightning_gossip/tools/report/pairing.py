"""Finds the baseline of each group: the one that the user names, or the group of DDP that has its settings."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from lightning_gossip.tools.report.groups import Group


@dataclass(frozen=True)
class Pairing:
    """Which group is compared with which.

    Attributes:
        baselines: the baseline of each group that has one, by the group's label.
        settings: those in which the groups of DDP differ, and a group equals its baseline.
        unmatched: a sentence for each group that is left without a baseline.
    """

    baselines: Mapping[str, Group] = field(default_factory=dict)
    settings: Sequence[str] = ()
    unmatched: Sequence[str] = ()


def pairing_of(groups: Sequence[Group], given: str | None) -> Pairing:
    """Pair the other groups with the one whose label or name is ``given``; for None, with those of DDP.

    Raises:
        ValueError: if ``given`` fits no group, or several.
    """
    candidates = list(filter(_is_ddp, groups)) if given is None else [_named(groups, given)]
    if not candidates:
        return Pairing()
    settings = [name for name in candidates[0].settings if len({each.settings[name] for each in candidates}) > 1]
    values = {group.label: [group.values_of(name) for name in settings] for group in groups}
    of_candidates = {each.label for each in candidates}
    baselines = {}
    unmatched = []
    for label in (group.label for group in groups if group.label not in of_candidates):
        alike = [each for each in candidates if values[each.label] == values[label]]
        if len(alike) == 1:
            baselines[label] = alike[0]
            continue
        why = "several groups of DDP fit it" if alike else f"no group of DDP has its {' and '.join(settings)}"
        choices = _labels(alike or candidates)
        unmatched.append(f"{label!r} has no baseline: {why}. Choose one with --baseline: {choices}")
    return Pairing(baselines, settings, unmatched)


def _named(groups: Sequence[Group], given: str) -> Group:
    found = [group for group in groups if group.label == given] or [group for group in groups if group.name == given]
    if len(found) != 1:
        raise ValueError(f"the baseline must name one group, got {given!r}; there are: {_labels(groups)}")
    return found[0]


def _is_ddp(group: Group) -> bool:
    """Whether the logger has recorded DDP for a group, or the user has labelled it so."""
    return group.name == "DDP" or all(run.strategy == "DDPStrategy" for run in group.runs.values())


def _labels(groups: Sequence[Group]) -> str:
    return "; ".join(repr(group.label) for group in groups)
