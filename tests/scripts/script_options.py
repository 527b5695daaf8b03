"""Draws training scripts from a seed: a strategy or a custom loop, its arguments, Trainer flags, and habits.

A script is plain data, which `script_runner.py` runs under any release. `OBJECT` and some strings stand for objects.
"""

import random
from dataclasses import dataclass, replace
from functools import cache
from itertools import combinations

SEEDS = 300
"""The first seeds together have every pair of options that a front end accepts."""
OBJECT = "object"

_SHARED = {
    "timeout": [OBJECT],
    "progress_timeout": [OBJECT],
    "lost_after": [OBJECT],
    "min_replicas": [1, 2],
    "nonfinite": ["heal", "error"],
    "orthogonalize": [True, 1.5],
}
_PERIODIC = {"period": [2, 3, 4], "delay": [1], "overlap": [False], "replica_size": [2, "node"]}
_GOSSIP = _PERIODIC | {
    "wire_dtype": ["bfloat16", "float16", "int8", "int4"],
    "peers": ["uniform", "weighted", "ring", "exponential"],
    "probability": [0.7],
    "seed": [5],
    "asynchronous": [True],
    "shared_memory": [False],
}
_ROUNDS = _PERIODIC | {"period": [2, 3, 4, "auto"], "fragments": [2], "wire_dtype": ["bfloat16", "int8", "int4", None]}
_OUTER = {"outer_lr": [0.8], "outer_momentum": [0.3], "outer_warmup": [6]}
_ELASTIC = _GOSSIP | _OUTER | {"alpha": [0.3], "mixing": [OBJECT]}
_DOWNPOUR = _OUTER | {
    "n_push": [1, 2],
    "n_pull": [1, 3],
    "shards": [2],
    "shard_addresses": [OBJECT],
    "server_optimizer": [OBJECT],
    "max_staleness": [2],
    "warmup_steps": [3],
    "reduction": ["sum", "mean"],
    "wire_dtype": ["bfloat16", "int8", "int4"],
}
_STRATEGY = _SHARED | {
    "evaluate": ["replica"],
    "load_balancing": [True, False],
    "epoch_ends": ["first"],
    "restarts": [1],
    "start_method": ["fork"],
    "process_group_backend": ["gloo"],
    "accelerator": [OBJECT],
    "parallel_devices": [OBJECT],
    "cluster_environment": [OBJECT],
    "checkpoint_io": [OBJECT],
    "precision_plugin": [OBJECT],
}
_LATER = {"replicas_per_node": [OBJECT], "adaptive_lr_scale": [1.5], "max_gpu_state_mb": [0]}
"""Arguments that are added to the drawn scripts, which therefore stay as they were without them."""
_STRATEGY |= _LATER
_WITH_DDP = _STRATEGY | {"ddp": [{"find_unused_parameters": True}, {"gradient_as_bucket_view": True}]}
_LOOP = _SHARED | {name: [OBJECT] for name in ("on_heal", "process_group", "state", "store", "rank", "world_size")}
_LOOP |= {name: _LATER[name] for name in ("adaptive_lr_scale", "max_gpu_state_mb")}
ARGUMENTS = {
    "ElasticGossipStrategy": _WITH_DDP | _ELASTIC,
    "GossipStrategy": _WITH_DDP | _GOSSIP | {"variant": ["push"]},
    "LocalSGDStrategy": _WITH_DDP | _ROUNDS,
    "DiLoCoStrategy": _WITH_DDP | _ROUNDS | _OUTER,
    "DownpourStrategy": _STRATEGY | _DOWNPOUR,
    "Gossip": _LOOP | _ELASTIC | {"variant": ["pull", "push"]},
    "LocalSGD": _LOOP | _ROUNDS,
    "DiLoCo": _LOOP | _ROUNDS | _OUTER,
}
FLAGS = {
    "accumulate_grad_batches": [2],
    "gradient_clip_val": [1.0],
    "val_check_interval": [0.5, 4],
    "check_val_every_n_epoch": [2],
    "limit_train_batches": [10],
    "num_sanity_val_steps": [0],
    "reload_dataloaders_every_n_epochs": [1],
    "precision": ["bf16-mixed", "64-true"],
}
_HABITS = {
    "three_replicas": [True],
    "uneven_shards": [True],
    "ema": [True],
    "unfreezes": [True],
    "warms_up": [True],
    "adamw": [True],
    "nan_buffer": ["from the start", "later"],
    "interruption": ["exception", "sigterm", "own handler", "in validation", "after validation"],
    "pauses": ["briefly"],
}
_TRAINER_HABITS = _HABITS | {
    "sync_dist": [True],
    "tests_with_workers": [True],
    "hooks_need": ["losses", "start time"],
    "counts_validations": [True],
}
_LOOP_HABITS = _HABITS | {"waits_for_all": [True]}

_NEEDS = {
    "restarts": {"min_replicas": 1, "start_method": "fork"},
    "delay": {"period": 4},
    "ddp": {"replica_size": 2},
    **{
        name: {"store": OBJECT, "rank": OBJECT, "world_size": OBJECT, "min_replicas": 1}
        for name in ("store", "rank", "world_size")
    },
}
_IMPOSSIBLE = [
    ("accelerator", "parallel_devices"),
    ("precision", "precision_plugin"),
    ("store", "process_group"),
    ("cluster_environment", "start_method"),
]
"""Pairs that make no sense, or that Lightning itself rejects."""


@dataclass(frozen=True)
class Script:
    kind: str
    options: dict

    def __getitem__(self, name):
        return self.options.get(name)

    def among(self, names):
        return {name: value for name, value in self.options.items() if name in names}

    def without(self, *names):
        return replace(self, options=self.among(self.options.keys() - set(names)))

    @property
    def is_loop(self):
        return not self.kind.endswith("Strategy")

    @property
    def replicas(self):
        return 3 if self["three_replicas"] else 2

    @property
    def replica_size(self):
        return 2 if self["replica_size"] else 1

    @property
    def is_synchronous(self):
        return not (self["asynchronous"] or self["period"] == "auto" or self.kind == "DownpourStrategy")

    @property
    def is_deterministic(self):
        return self.is_synchronous and not (self["load_balancing"] or self["epoch_ends"] or self.outlasts_timeout)

    @property
    def outlasts_timeout(self):
        return self["pauses"] == "beyond the timeout"

    @property
    def ends_epochs_early(self):
        return bool(self["epoch_ends"] and self["uneven_shards"])

    @property
    def may_resume_within_epoch(self):
        saves_within = self["val_check_interval"] or self["check_val_every_n_epoch"]
        return bool(self["interruption"] and (saves_within or self["interruption"] in ("sigterm", "own handler")))

    @property
    def conflicts(self):
        """The options that the manual does not allow together with the others. An error must name one of them."""
        excluded = {
            "asynchronous": ["delay", "overlap", "replica_size", "orthogonalize"],
            "mixing": ["alpha", "variant"],
            "variant": ["outer_lr", "outer_momentum"],
            "process_group": ["replica_size", "min_replicas"],
            "shard_addresses": ["shards"],
            "server_optimizer": ["outer_lr", "outer_momentum"],
        }
        names = [name for option in self.among(excluded) for name in excluded[option]]
        names += ["delay", "fragments", "overlap"] * (self["period"] == "auto")
        names += ["orthogonalize", "outer_lr", "outer_momentum"] * (self["reduction"] == "sum")
        names += ["load_balancing"] * bool(
            self["load_balancing"] and (self["uneven_shards"] or self["replica_size"] or self["epoch_ends"])
        )
        return sorted(self.among(names))

    @property
    def is_possible(self):
        # As in DDP, a collective in each step needs equal numbers of steps.
        if self["sync_dist"] and self["uneven_shards"] and self.is_synchronous:
            return False
        if self["unfreezes"] and self.kind == "DownpourStrategy":  # a documented limit, which shows only in training
            return False
        if self["replica_size"] == "node" and self["start_method"]:  # forked ranks are on one node
            return False
        # As in DDP, Lightning calls no `on_train_epoch_start` for an epoch that it resumes.
        if self["hooks_need"] == "start time" and self.may_resume_within_epoch:
            return False
        if (
            self["hooks_need"] == "losses" and self["load_balancing"]
        ):  # a slow rank may get no batch before a validation
            return False
        if self["counts_validations"] and self.ends_epochs_early:  # timing decides how many there are
            return False
        return not any(len(self.among(pair)) == 2 for pair in _IMPOSSIBLE)

    @property
    def pairs(self):
        return set() if self.conflicts else {(self.is_loop, *pair) for pair in combinations(sorted(self.options), 2)}


def options_of(kind):
    return ARGUMENTS[kind] | (FLAGS | _TRAINER_HABITS if kind.endswith("Strategy") else _LOOP_HABITS)


def completed(kind, options):
    """Return a script with these options, and with those that they need."""
    needed = {name: value for option in options for name, value in _NEEDS.get(option, {}).items()}
    return Script(kind, dict(sorted((needed | options).items())))


_UNEVEN = {"uneven_shards": True, "unfreezes": True, "epoch_ends": "first", "period": 2}
FOUND = {
    "own SIGTERM handler": Script("ElasticGossipStrategy", {"interruption": "own handler"}),
    "EMA weights while others train": Script("LocalSGD", {"period": 2, "uneven_shards": True, "ema": True}),
    "NaN from the start": Script("ElasticGossipStrategy", {"nan_buffer": "from the start"}),
    "NaN before a stop": Script("LocalSGD", {"period": 2, "nan_buffer": "later", "interruption": "sigterm"}),
    "early ends with replica_size": Script("DiLoCoStrategy", _UNEVEN | {"replica_size": 2, "val_check_interval": 4}),
    "early ends, resumed": Script(
        "ElasticGossipStrategy",
        _UNEVEN | {"delay": 1, "replica_size": 2, "val_check_interval": 4, "interruption": "exception"},
    ),
    "orthogonalize and EMA": Script("ElasticGossipStrategy", {"orthogonalize": True, "ema": True}),
    "metrics in a replica": Script("GossipStrategy", {"evaluate": "replica", "replica_size": 2, "min_replicas": 1}),
    "forked ranks exit with 0": Script("GossipStrategy", {"start_method": "fork", "interruption": "own handler"}),
    "hooks need the losses": Script("GossipStrategy", {"hooks_need": "losses", "interruption": "after validation"}),
    "hooks need the last epoch": Script(
        "GossipStrategy", {"hooks_need": "start time", "interruption": "in validation"}
    ),
    "counted twice": Script("GossipStrategy", {"counts_validations": True, "interruption": "after validation"}),
    "busy partner": Script(
        "ElasticGossipStrategy",
        {"three_replicas": True, "min_replicas": 2, "shared_memory": False, "pauses": "beyond the timeout"},
    ),
}
"""Small scripts that have shown faults. A new option changes what the seeds draw, and one fault can hide another.

Seeds draw no pause beyond the timeout, because most options let the other ranks wait for it by design.
"""


def _candidate(rng, kind, conflicts):
    options = {name: values for name, values in options_of(kind).items() if name not in _LATER}
    while True:
        # habits are what users differ in most, and the default periods are longer than these runs
        chances = dict.fromkeys([*_HABITS, "hooks_need", "counts_validations"], 0.4)
        chances["period"] = 1 if "fragments" in options else 0.5
        drawn = {name: rng.choice(values) for name, values in options.items() if rng.random() < chances.get(name, 0.2)}
        if (script := completed(kind, drawn)).is_possible and bool(script.conflicts) == conflicts:
            return script


@cache
def _covering_scripts():
    scripts, covered = [], set()
    for seed in range(SEEDS):
        scripts.append(max(_candidates(seed, 50), key=lambda script: len(script.pairs - covered)))
        covered |= scripts[-1].pairs
    for seed, script in enumerate(scripts):
        extended = _with_later_arguments(script)
        if seed % 5 == 0 or extended.pairs - covered:
            scripts[seed] = extended
            covered |= extended.pairs
    return scripts


def _with_later_arguments(script):
    return completed(script.kind, script.options | {n: v[0] for n, v in _LATER.items() if n in ARGUMENTS[script.kind]})


def _candidates(seed, count):
    rng, kind = random.Random(seed), list(ARGUMENTS)[seed % len(ARGUMENTS)]
    conflicts = seed % 13 == 12
    return [_candidate(rng, kind, conflicts) for _ in range(1 if conflicts else count)]


def draw(seed):
    """Return the script of a seed."""
    if seed < SEEDS:
        return _covering_scripts()[seed]
    [script] = _candidates(seed, 1)
    return _with_later_arguments(script) if seed % 5 == 0 else script
