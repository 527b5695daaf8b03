"""`lightning-gossip check` finds faults that were set up on purpose, on every node."""

import re
import time
from functools import partial
from types import SimpleNamespace

import psutil
import pytest
import torch
from helpers.network_nodes import Machines

from lightning_gossip.__main__ import main
from lightning_gossip.tools.check import probes

pytestmark = pytest.mark.forks


@pytest.fixture
def machines(tmp_path):
    with Machines(3, tmp_path, needs=["nft"]) as machines:
        machines.set_rate(20)
        yield machines


def check(machines, *arguments, on=2, prepare=lambda: None, code=1, **environment):
    """Return what each node prints; ``prepare`` and ``environment`` concern only the node ``on``."""

    def run(node):
        if node == on:
            prepare()
        return main(["check", "--nnodes", "3", "--seconds", "0.3", *arguments])

    own = [{"NODE_RANK": str(node), "MASTER_ADDR": machines.address(0)} for node in range(3)]
    own[on] |= environment
    nodes = [machines.fork(node, partial(run, node), **own[node]) for node in range(3)]
    assert machines.exit_codes(nodes) == [code] * 3, [node.printed() for node in nodes]
    return [node.printed() for node in nodes]


def problems(printed):
    assert len(set(printed)) == 1, "all nodes print the same"
    return re.findall("^problem: (.*)", printed[0], re.MULTILINE)


def firewall(machines, machine, rule):
    chain = "add table ip t; add chain ip t c { type filter hook input priority 0; }"
    machines.run(machine, f"nft '{chain}; add rule ip t c iifname eth0 {rule}'")


@pytest.mark.long
def test_rates_of_a_sound_network_fit_into_the_plan(machines):
    machines.run(2, "tc qdisc replace dev eth0 root tbf rate 4mbit burst 16000 latency 50ms")
    printed = check(machines, "--seconds", "1.5", code=0)
    print(printed[0])
    assert problems(printed) == []
    rates = re.findall(r"^(\d) +\d +\S+ ms +(\S+) Mbit/s", printed[0], re.MULTILINE)
    for (_, rate), limit in zip(rates, [20] * 4 + [4] * 2, strict=True):
        assert limit / 5 < float(rate) < 1.5 * limit  # wide, for a busy machine; bytes in place of bits would fail
    [plan] = re.findall("^lightning-gossip (plan .*)", printed[0], re.MULTILINE)
    assert float(plan.split()[4]) == pytest.approx(min(float(rate) for _, rate in rates), abs=0.06)
    assert main([*plan.split(), "--parameters", "1M", "--step-ms", "50"]) == 0
    [(trips, seconds)] = re.findall(r"(\d+) round trips at startup \((\S+) s\)", printed[0])
    assert float(seconds) == pytest.approx(int(trips) * 2 * float(plan.split()[6]) / 1e3, abs=0.06)


@pytest.mark.long
def test_a_closed_port(machines):
    firewall(machines, 0, "ip saddr 10.77.0.3 tcp dport 29500 reject")
    *others, refused = check(machines, "--wait", "3")
    [problem] = problems(others)
    assert re.fullmatch("node 2 did not reach the store .* open TCP port 29500 on node 0.", problem)
    assert "cannot connect to node 0 at 10.77.0.1:29500 (connection refused)" in refused


@pytest.mark.long
def test_one_blocked_direction(machines):
    firewall(machines, 2, "ip saddr 10.77.0.2 ct state new drop")
    [problem] = problems(check(machines))
    assert re.match(r"node 1 cannot connect to node 2 .*\(timed out\), but the other direction works", problem)


def test_a_receiver_that_misses_the_whole_measurement_reports_no_stall():
    with probes.answering("127.0.0.1") as target:
        assert probes.rate(target, seconds=1e-9) > 0


def test_a_wrong_interface(machines):
    machines.run(2, "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0")
    [problem] = problems(check(machines, GLOO_SOCKET_IFNAME="docker0"))
    assert problem.endswith("which is on docker0. Set GLOO_SOCKET_IFNAME=eth0 on node 2.")


def test_another_torch_version_a_wrong_clock_and_little_memory(machines):
    def prepare():
        now = time.time
        torch.__version__, time.time = "2.0.1+cpu", lambda: now() + 90
        psutil.virtual_memory = lambda: SimpleNamespace(available=2**29)

    version, clock, memory = problems(check(machines, prepare=prepare))
    assert version.startswith(f"node 2 has torch 2.0.1+cpu, node 0 has {torch.__version__}")
    assert clock.startswith("the clock of node 2 differs by +90 s")
    assert memory.startswith("node 2 has only 0.5 GiB")


@pytest.mark.long
def test_a_name_that_leads_to_loopback_means_the_only_interface(machines):
    printed = check(machines, on=0, code=0, MASTER_ADDR="127.0.1.1")
    assert problems(printed) == []
    assert f"store: {machines.address(0)}:" in printed[0]


@pytest.mark.long
def test_a_name_that_leads_to_loopback_with_several_interfaces(machines):
    machines.run(0, "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0")
    [problem] = problems(check(machines, "--wait", "2", on=0, MASTER_ADDR="127.0.1.1")[:1])
    assert "The main address leads to 127.0.1.1 on node 0" in problem


@pytest.mark.long
def test_large_packets_that_are_dropped(machines):
    firewall(machines, 2, "ip saddr 10.77.0.2 meta length > 1300 drop")
    [problem] = problems(check(machines))
    assert problem.endswith("on node 1: `ip link set eth0 mtu 1280`.")


@pytest.mark.long
def test_two_machines_with_one_rank(machines):
    assert "another node has `--node-rank 1` too" in "".join(check(machines, "--wait", "3", NODE_RANK="1"))


def test_a_bad_argument_is_named(capsys):
    assert main(["check", "--nnodes", "2", "--node-rank", "2"]) == 1
    assert "`node-rank` must be an integer from 0 to 1, got 2" in capsys.readouterr().out
