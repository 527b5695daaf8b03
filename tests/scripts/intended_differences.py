"""The differences between releases that `make test-compat` accepts."""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace


@dataclass(frozen=True)
class Change:
    """It counts between two releases if only the later one has the words ``changelog`` in its changelog.

    ``lines`` matches the start of the differences that it causes in the scripts that it ``affects``. The fix of a
    regression counts only against the releases from ``since`` on: it must restore what the earlier ones did.
    """

    changelog: str
    affects: Callable
    lines: str
    since: str = "0.2.0"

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
]


def upgraded(script, before, after):
    """Return ``script`` with the arguments that the changelog ``after`` asks for, and ``before`` does not."""
    steps = [step for step in UPGRADES if step.changelog in after and step.changelog not in before]
    arguments = {step.name: step.value for step in steps if re.search(step.kinds, script.kind)}
    return replace(script, options=arguments | script.options)


REWORDED = {
    "is for fixed shares, but `dealt=True` distributes batches on demand": (
        "is for fixed data shards, but `dealt=True` has none"
    ),
    ", or remove `dealt=True`.": ", or turn it off.",
    "`dealt": "`load_balancing",
    "machine": "node",
    "Machine": "Node",
}
"""Phrases in messages up to 0.6.0, and what has replaced them."""


def reworded(line):
    for old, new in REWORDED.items() if line.startswith(("error", "warning")) else ():
        line = line.replace(old, new)
    return line


def comparable(script, line):
    """Return the part of an observation that two releases must share."""
    # Either rank of a replica may write the emergency checkpoint. Their weights are equal, but not their BatchNorm
    # statistics, on which the loss depends.
    if script["replica_size"] and script["interruption"] not in (None, "exception") and line.startswith("weights"):
        return line.partition(", loss")[0]
    return reworded(line)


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


def has_uneven_rounds(script):
    return script["uneven_shards"] and script.is_synchronous and "Gossip" not in script.kind


def swaps_while_others_train(script):
    return has_uneven_rounds(script) and script.is_loop and script["ema"] and not script["waits_for_all"]


def is_stopped_at_validation(script):
    return script["interruption"] in ("in validation", "after validation") and not script.is_loop


RESULTS = r".(weights|exchanges)"
RESUME = (
    rf"{RESULTS}|.(first step|validation|file|emergency checkpoint|warning: (Resuming from|No checkpoint is|Parameter))"
)
FAILED_BEFORE = r"-|\+(?!error|learned: False|.* hangs)"

INTENDED = [
    # 0.6.0
    Change("After an exception on any rank, pass its path", lambda s: s["interruption"] == "exception", RESUME),
    Change(
        "takes part in the remaining rounds of LocalSGD and DiLoCo",
        lambda s: has_uneven_rounds(s) and not swaps_while_others_train(s),
        rf"{RESULTS}|-warning: the all-reduce",
    ),
    Change("takes part in the remaining rounds of LocalSGD", lambda s: s["load_balancing"], "-warning: the all-reduce"),
    Change("where it overshoots", lambda s: s["orthogonalize"], ".weights"),
    Change(
        "Emergency checkpoints keep the outer momentum",
        lambda s: s["interruption"] and ("DiLoCo" in s.kind or s["outer_momentum"]),
        ".weights",
    ),
    Change(
        "no longer saves the weights and their `WeightAveraging` average swapped",
        lambda s: s["interruption"] == "in validation" and s["ema"] and not s.is_loop,
        ".weights",
    ),
    Change("A replica with NaN or infinite weights", lambda s: s["nan_buffer"] == "later", r"\+warning: Buffer"),
    Change("only if it is consistent and ahead", lambda s: s["interruption"] and s["server_optimizer"], RESUME),
    # 0.7.0
    Change(
        "weights that were swapped in for an evaluation",
        swaps_while_others_train,
        rf"{RESULTS}|\+warning: the all-reduce",
        since="0.6.0",
    ),
    Change("skipped as in 0.5.0, with a warning", swaps_while_others_train, r"\+warning: Rank N has run out of data"),
    Change("an epoch that ends early is validated", lambda s: s["epoch_ends"] and s["uneven_shards"], FAILED_BEFORE),
    Change(
        "makes up for the interrupted validation",
        lambda s: s["interruption"] == "in validation" and not s.is_loop,
        rf"{RESULTS}|\+(first step|validation)|.file|\+warning: Buffer",
    ),
    Change(
        "after the script's own SIGTERM handler", lambda s: s["interruption"] == "own handler", RESUME, since="0.6.0"
    ),
    Change(
        "NaN in a buffer other than BatchNorm's",
        lambda s: s["nan_buffer"] == "from the start",
        FAILED_BEFORE,
        since="0.6.0",
    ),
    Change(
        "nor prevents its emergency checkpoint", lambda s: s["nan_buffer"] and s["interruption"], RESUME, since="0.6.0"
    ),
    Change(
        "`replica_size` and `min_replicas` together",
        lambda s: s["evaluate"] and s["replica_size"] and s["min_replicas"],
        FAILED_BEFORE,
    ),
    Change(
        "when all ranks call `sys.exit(0)`",
        lambda s: s["start_method"] and s["interruption"] == "own handler",
        FAILED_BEFORE,
    ),
    Change("no longer deadlocks", lambda s: s["epoch_ends"] and s["replica_size"], FAILED_BEFORE),
    Change("Quantization noise in a warm-up", lambda s: s["warms_up"], "-warning: Another replica's update"),
    Change("that `WeightAveraging` loads at the end", lambda s: s["orthogonalize"] and s["ema"], "-warning: Parameter"),
    # 0.8.0
    Change(
        "makes up for an interrupted validation only if no batch is left",
        is_stopped_at_validation,
        rf"{RESULTS}|.(last step|validation|file)",
        since="0.7.0",
    ),
    Change(
        "Hooks that need an earlier training hook no longer crash every resume",
        lambda s: is_stopped_at_validation(s) and s["hooks_need"],
        FAILED_BEFORE,
        since="0.7.0",
    ),
    Change(
        "the next resume only loads the checkpoint",
        lambda s: s["interruption"] == "in validation" and s["hooks_need"],
        r"\+warning: An earlier run has failed",
    ),
    Change(
        "Downpour warns that its server sums the updates",
        lambda s: s.kind == "DownpourStrategy" and not (s["reduction"] or s["server_optimizer"]),
        r"\+warning: Downpour's server sums",
    ),
    Change(
        "It works with `orthogonalize`",
        lambda s: "orthogonalize" in s.conflicts,
        ".error: ValueError: `orthogonalize` must be False",
    ),
    Change(
        "trains on while one rank is busy for longer than `timeout`",
        lambda s: s.outlasts_timeout,
        r"-the others train during a pause: False|\+the others train during a pause: True",
        since="0.7.0",
    ),
    # 0.9.0
    Change(
        "even if a tensor's average is close to the consensus model",
        lambda s: s["interruption"] == "in validation" and s["ema"] and not s.is_loop,
        r"-emergency checkpoint is last: False|\+emergency checkpoint is last: True|-warning: Resuming from",
    ),
    Change("the same rule with different rounding", lambda s: s["orthogonalize"], ".weights"),
    # 0.10.0
    Change(  # the record of a fit's start opens the file of a rank that logs nothing else
        "only after a resume that the logger has recorded",
        lambda s: s["interruption"] and not s.is_loop,
        r"\+file: .*/rank_\w+/events",
    ),
    # 0.11.0
    Change(
        "warns once if both `outer_momentum`",
        lambda s: "Gossip" in s.kind and s["outer_momentum"],
        r"\+warning: Both momenta are high",
    ),
    Change(
        "5 s to finish its validation and its checkpoints",
        is_stopped_at_validation,
        rf"{RESUME}|.last step|-error|-warning: (An earlier run has failed|No batch was left)",
    ),
    # after 0.11.0
    Change(
        "go on to a common step and save a regular checkpoint",
        lambda s: s["interruption"] and not s.is_loop,
        rf"{RESUME}|.last step|-error|-warning: (An earlier run has failed|No batch was left)",
    ),
    Change("Downpour averages its workers' updates", lambda s: not s["reduction"], "-warning: Downpour's server sums"),
    Change("The analysis of scripts for load", lambda s: s["load_balancing"], "-warning: With `load_balancing=True`"),
    Change("continue after an emergency checkpoint, from the values", lambda s: s["interruption"], ".exchanges"),
    Change("gets the mean over the ranks back", lambda s: s["ema"] and not s.is_loop, ".weights"),
]
