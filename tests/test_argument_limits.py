"""Every numeric or time argument refuses a value that is too large at once, and states its limit."""

import inspect
import re
from datetime import timedelta
from typing import get_args

import pytest
from helpers.forked_fit import Linear, fit
from torch import nn
from torch.distributed import HashStore

import lightning_gossip
from lightning_gossip import __main__ as commands
from lightning_gossip.loops.replicas import Replicas

STRATEGIES = ["ElasticGossipStrategy", "GossipStrategy", "DownpourStrategy", "LocalSGDStrategy", "DiLoCoStrategy"]
LOOPS = ["Gossip", "LocalSGD", "DiLoCo"]
TOO_LARGE = {"timedelta": timedelta.max, **dict.fromkeys(("float", "int", "Period", "ReplicaSize"), 10**400)}


def kinds_in(annotation):
    """Return the names of the types in a union. It is text, except for the strategies' common options."""
    if isinstance(annotation, str):
        return annotation.split(" | ")
    return [getattr(kind, "__name__", "") for kind in get_args(annotation) or [annotation]]


def numeric_arguments(name):
    """Yield each argument whose annotation admits a number or a time, with a value that is too large."""
    parameters = dict(inspect.signature(getattr(lightning_gossip, name).__init__).parameters)
    if name in LOOPS:
        parameters |= inspect.signature(Replicas.__init__).parameters
    for argument, parameter in parameters.items():
        for kind in kinds_in(parameter.annotation):
            if kind in TOO_LARGE:
                yield pytest.param(name, argument, TOO_LARGE[kind], id=f"{name}-{argument}")


def create(name, **arguments):
    if name not in LOOPS:
        return getattr(lightning_gossip, name)(**arguments)
    place = {"store": HashStore(), "rank": 0, "world_size": 1, "min_replicas": 1}
    return getattr(lightning_gossip, name)(nn.Linear(1, 1), **place | arguments)


CASES = [case for name in (*STRATEGIES, *LOOPS, "GossipMonitor", "WeightedPeers") for case in numeric_arguments(name)]


def test_the_arguments_are_found():
    found = {case.id for case in CASES}
    assert {"DownpourStrategy-shards", "GossipStrategy-timeout", "DiLoCo-outer_lr", "Gossip-lost_after"} <= found


@pytest.mark.parametrize(("name", "argument", "value"), CASES)
def test_a_huge_value_is_refused(name, argument, value):
    with pytest.raises(ValueError, match=rf"`{argument}` must be .*\d.*, got {re.escape(repr(value))}"):
        create(name, **{argument: value})


@pytest.mark.parametrize(
    ("name", "arguments", "message"),
    [
        ("GossipStrategy", {"replicas_per_node": 10000}, "`replicas_per_node` must be at most 512, got 10000"),
        ("DownpourStrategy", {"shards": 1000}, "`shards` must be at most 512, got 1000"),
        ("LocalSGD", {"world_size": 10**6}, "`world_size` must be at most 65536, got 1000000"),
        ("DiLoCoStrategy", {"timeout": timedelta.max}, "`timeout` must be at most 10000 days, got datetime"),
        ("ReplicaFabricStrategy", {"timeout": timedelta.max}, "`timeout` must be at most 10000 days, got datetime"),
    ],
)
def test_the_error_states_the_limit(name, arguments, message):
    with pytest.raises(ValueError, match=message):
        create(name, **arguments)


@pytest.mark.parametrize(
    "words",
    [
        "run --nnodes 1 --host 127.0.0.1 --nproc-per-node 10000 {script}",
        "run --nnodes 1 --host 127.0.0.1 --wait 1e12 {script}",
        "run --nnodes 1 --host 127.0.0.1 --timeout 1e12 {script}",
        "run --nnodes 1 --host 127.0.0.1 --shutdown-timeout 1e12 {script}",
        "store --host 127.0.0.1 --port 0 --wait 1e15",
        "store --host 127.0.0.1 --port 0 --timeout 1e15",
        "check --master-addr 127.0.0.1 --node-rank 0 --nnodes 1000000",
        "check --master-addr 127.0.0.1 --node-rank 0 --nnodes 1 --wait 1e15",
        "check --master-addr 127.0.0.1 --node-rank 0 --nnodes 1 --seconds 1e15",
    ],
)
def test_commands_state_their_limits(words, tmp_path, capfd):
    script = tmp_path / "empty.py"
    script.touch()
    assert commands.main([word.format(script=script) for word in words.split()]) == 1
    assert "must be at most" in "".join(capfd.readouterr())


@pytest.mark.forks
@pytest.mark.cases("DownpourStrategy-1")
@pytest.mark.parametrize("min_replicas", [None, 1])
@pytest.mark.parametrize("name", ["ElasticGossipStrategy", "LocalSGDStrategy", "DownpourStrategy"])
def test_the_longest_times_work(tmp_path, name, min_replicas):
    times = dict.fromkeys(("timeout", "lost_after", "progress_timeout"), timedelta(days=10000))  # not a hang guard
    arguments = {"LocalSGDStrategy": {"period": 2}, "DownpourStrategy": {"reduction": "mean"}}.get(name, {})
    strategy = create(name, start_method="fork", min_replicas=min_replicas, **arguments, **times)
    module = Linear()
    before = [parameter.clone() for parameter in module.parameters()]
    fit(tmp_path, module, strategy, max_epochs=1)
    assert not any(old.equal(new) for old, new in zip(before, module.parameters(), strict=True))
