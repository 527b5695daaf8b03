"""The differences between the last release and the checkout that `make test-compat` accepts."""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace


@dataclass(frozen=True)
class Change:
    """It counts between two releases if only the later one has the words ``changelog`` in its changelog.

    ``lines`` matches the start of the differences that it causes in the scripts that it ``affects``.
    """

    changelog: str
    affects: Callable
    lines: str

    def explains(self, script, line):
        return bool(self.affects(script) and re.match(self.lines, line))


@dataclass(frozen=True)
class Upgrade:
    """An upgrade step for a changed default: scripts of these ``kinds`` now pass ``name=value`` unless they set it.

    It applies between two releases if only the later one has the words ``changelog`` in its changelog. It excuses no
    difference: the upgraded script must do what the original one did.
    """

    changelog: str
    kinds: str
    name: str
    value: object


UPGRADES = [
    Upgrade("Pass `overlap=True` to gossip", "Gossip|LocalSGD|DiLoCo", "overlap", True),
    Upgrade('Pass `reduction="sum"`', "Downpour", "reduction", "sum"),
    Upgrade("Pass `period=32`", "LocalSGD", "period", 32),
    Upgrade("Pass `outer_momentum=0.9`", "DiLoCo", "outer_momentum", 0.9),
    Upgrade("Pass `adaptive_lr_scale=1`", "", "adaptive_lr_scale", 1),
    Upgrade("Pass `outer_lr=0.7, outer_momentum=0.5`", "DiLoCo", "outer_lr", 0.7),
    Upgrade("Pass `outer_lr=0.7, outer_momentum=0.5`", "DiLoCo", "outer_momentum", 0.5),
]
"""Oldest first. If a default has changed twice, the older step counts."""


def upgraded(script, before, after):
    """Return ``script`` with the arguments that the changelog ``after`` asks for, and ``before`` does not."""
    steps = [step for step in UPGRADES if step.changelog in after and step.changelog not in before]
    arguments = {step.name: step.value for step in reversed(steps) if re.search(step.kinds, script.kind)}
    return replace(script, options=arguments | script.options)


def comparable(script, line):
    """Return the part of an observation that two releases must share."""
    # Either rank of a replica may write the emergency checkpoint. Their weights are equal, but not their BatchNorm
    # statistics, on which the loss depends.
    if script["replica_size"] and script["interruption"] not in (None, "exception") and line.startswith("weights"):
        return line.partition(", loss")[0]
    return line


def varies_between_runs(script, line):
    """Whether this difference also occurs between two runs of one release."""
    # DDP does not average a layer that is unfrozen later, and either rank of a node may write its emergency checkpoint
    siblings_differ = script["replica_size"] and script["unfreezes"] and not script.is_loop
    if siblings_differ and script["interruption"] not in (None, "exception") and line[1:].startswith("weights"):
        return True
    # timing decides where an epoch ends early, and so how much of epoch 1 is left after its regular checkpoint
    ends_early = script["epoch_ends"] and script["uneven_shards"] and script["interruption"]
    if ends_early and re.match(r".(validation in epoch 1|warning: Resuming from)", line):
        return True
    if script.outlasts_timeout and line[1:].startswith("warning"):  # timing decides which exchanges are skipped
        return True
    # timing decides whether another node has sent its first events to node 0 before the run fails
    if script["interruption"] == "exception" and re.match(r".file: a/tensorboard/version_0/rank_[1-9]/events", line):
        return True
    return bool(re.match(r".file: [bc]/.*/metadata.json", line))  # all nodes have one host name here


RESULTS = r".(weights|exchanges)"
RESUME = (
    rf"{RESULTS}|.(first step|validation|file|emergency checkpoint|warning: (Resuming from|No checkpoint is|Parameter))"
)

INTENDED = [
    Change(
        "no longer runs `on_train_epoch_start` again",
        lambda s: s["interruption"] and not s.is_loop,
        r"\+warning: `on_train_epoch_start` does not run again in the resumed epoch. All ranks get one rank's values",
    ),
    Change("The default factor rises", lambda s: s["adamw"] and not s["adaptive_lr_scale"], RESULTS),
    Change("A number applies to every optimizer", lambda s: not s["adamw"] and s["adaptive_lr_scale"] == 1.5, RESULTS),
    Change(
        "Gossip's outer step rounds differently",
        lambda s: "Gossip" in s.kind and (s["outer_lr"] or s["outer_momentum"]),
        ".weights",
    ),
    Change(
        "go on to a common step and save a regular checkpoint",
        lambda s: s["interruption"] and not s.is_loop,
        rf"{RESUME}|.last step|-error|-warning: (An earlier run has failed|No batch was left)",
    ),
    Change("Downpour averages its workers' updates", lambda s: not s["reduction"], "-warning: Downpour's server sums"),
    Change("The analysis of scripts for load", lambda s: s["load_balancing"], "-warning: With `load_balancing=True`"),
    Change("continue after an emergency checkpoint, from the values", lambda s: s["interruption"], ".exchanges"),
    Change("gets the mean over the ranks back", lambda s: s["ema"] and not s.is_loop, ".weights"),
    Change("no longer drift apart within a replica", lambda s: s["replica_size"] and s["unfreezes"], RESULTS),
    Change(
        "records only the numbers",
        lambda s: s["interruption"] and not s.is_loop,
        r".warning: `on_train_epoch_start` does not run again",
    ),
    Change(
        "records only the numbers",
        lambda s: s["interruption"] and s["hooks_need"] == "losses",
        rf"{RESUME}|.warning: (An earlier run has failed|No batch was left)",
    ),
]
