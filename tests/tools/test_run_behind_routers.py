"""``lightning-gossip run`` on nodes with the same private address, behind routers that pass only their TCP."""

import os
import re
import shlex
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, contextmanager
from functools import partial

import pytest
import torch
from helpers.doc_pages import FENCE, ROOT
from helpers.environments import ENVIRONMENT
from helpers.network_nodes import Machines
from helpers.tiny_language import texts, tiny_model
from helpers.waiting import LIMIT, until
from one_port import FIT, JOIN, LOOP, SECRET, Command

from lightning_gossip.tools.run.tunnels import ports_at

pytestmark = [pytest.mark.forks, pytest.mark.launches, pytest.mark.long, pytest.mark.faults]

PLACE = "203.0.113.1:40022"

ROUTER = """
ip address flush eth0; ip address add 203.0.113.{number}/24 dev eth0
ip link add lan type veth peer name eth0 netns {home}
ip address add 192.168.1.1/24 dev lan; ip link set lan up
echo 1 > /proc/sys/net/ipv4/ip_forward
nft 'add table ip router
add chain ip router out {{ type nat hook postrouting priority 100; }}
add rule ip router out oifname eth0 masquerade random
add chain ip router in {{ type nat hook prerouting priority -100; }}
add rule ip router in ip daddr 203.0.113.1 iifname eth0 tcp dport 40022 dnat to 192.168.1.2:29500
add chain ip router through {{ type filter hook forward priority 0; }}
add rule ip router through meta l4proto != tcp reject
add rule ip router through ct state invalid drop
add chain ip router own {{ type filter hook input priority 0; policy drop; }}'
echo 0 > /proc/sys/net/netfilter/nf_conntrack_tcp_loose
echo 12 > /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established
"""
"""It forgets a connection after 12 s of silence, and then drops its packets without an answer."""

CALLBACK = """
import torch, transformers
from lightning_gossip import LocalSGD, ReplicaCallback
config = transformers.GPT2Config(vocab_size=16, n_positions=8, n_embd=8, n_layer=1, n_head=1)
model = transformers.GPT2LMHeadModel(config)
before = model.lm_head.weight.sum().item()
data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(16, (64, 8))]
arguments = transformers.TrainingArguments("out", use_cpu=True, max_steps=4, learning_rate=0.1, report_to=[])
transformers.Trainer(model, arguments, train_dataset=data, callbacks=[ReplicaCallback(LocalSGD, period=2)]).train()
assert model.lm_head.weight.sum().item() != before
print("weight", model.lm_head.weight.sum().item())
"""


class Homes:
    """Node ``k`` of ``count`` has the router ``count + k``, and its own folder. Only router 0 maps a port."""

    def __init__(self, machines, count, stack):
        self.machines, self.count, self.stack, self.folder = machines, count, stack, machines.folder
        machines.set_rate(50)
        for k in range(count):
            machines.run(k, "ip link delete eth0")
            self.at_router(k, ROUTER.format(number=k + 1, home=machines._of(k)))
            machines.run(k, "ip address add 192.168.1.2/24 dev eth0; ip link set eth0 up")
            machines.run(k, "ip route add default via 192.168.1.1")

    def at_router(self, k, script):
        self.machines.run(self.count + k, script)

    def start(self, k, *arguments, join=f"{SECRET}@{PLACE}", **options):
        fork = partial(self.machines.fork, k, host_name=f"home{k}")
        command = Command(self.folder / f"home{k}", arguments, join, fork, **options)
        self.stack.callback(command.close)
        return command

    def start_all(self, *program, ranks=(1, 1, 1), order=(1, 2), **options):
        """Start the nodes in that ``order``, and node 0 after the first of them."""
        commands = []
        for k in order[: self.count - 1]:
            commands.append(member := self.start(k, "--nproc-per-node", ranks[k], *program, **options))
            if len(commands) == 1:
                member.await_text("cannot reach node 0")
                commands.insert(
                    0, self.start(0, "--nnodes", self.count, "--nproc-per-node", ranks[0], *program, **options)
                )
            member.await_text("joined as")
        return commands

    def await_steps(self, commands):
        for _ in range(2):
            for mark in self.folder.glob("training_*"):
                mark.unlink()
            until(
                lambda: len(list(self.folder.glob("training_*"))) == len(commands) or not self._run(commands),
                LIMIT,
                0.1,
            )
            assert self._run(commands)

    def _run(self, commands):
        return all(command.process.is_alive() for command in commands)

    def reconnect(self, k, number, is_silent):
        """Let a router forget its connections, and continue with that address; else their packets cause resets."""
        loose = f"echo {int(not is_silent)} > /proc/sys/net/netfilter/nf_conntrack_tcp_loose"
        for each in (0, k):
            self.at_router(each, loose)
        self.at_router(k, f"ip address flush eth0; sleep 0.3; ip address add 203.0.113.{number}/24 dev eth0")

    def cut(self, k, seconds):
        self.machines.set_link(self.count + k, False)
        time.sleep(seconds)
        self.machines.set_link(self.count + k, True)

    def capture(self, machine, interface):
        file = self.folder / f"{machine}_{interface}.pcap"
        with file.open("wb") as packets:
            command = ["tcpdump", "-ni", interface, "-U", "-w", "-"]
            process = self.machines.start(machine, command, os.environ, stdout=packets, stderr=subprocess.PIPE)
        assert b"listening on" in self.stack.enter_context(process.stderr).readline()
        return file

    def results(self, commands):
        """Let the training end, and return the results of all ranks, which have equal weights."""
        (self.folder / "enough").touch()
        assert [command.wait(LIMIT) for command in commands] == [0] * len(commands)
        results = [torch.load(file) for file in sorted(self.folder.glob("result_*.pt"))]
        assert all(torch.equal(result["weight"], results[0]["weight"]) for result in results)
        return results

    def await_no_process(self):
        until(lambda: not any(self.machines.processes(k) for k in range(self.count)), LIMIT, 0.2)


@contextmanager
def homes_of(count, folder):
    with Machines(2 * count, folder, needs=("nft", "tcpdump")) as machines, ExitStack() as stack:
        yield Homes(machines, count, stack)


def test_the_lines_of_the_guide(tmp_path):
    block = next(FENCE.finditer((ROOT / "docs/howto/many_machines.md").read_text()))["body"]
    first, other = (shlex.split(line) for line in block.splitlines() if not line.startswith("#"))
    small = f"--model {tiny_model(tmp_path / 'model')} --data-dir {texts(tmp_path / 'texts')} --context 16 --lr 0.01"
    with homes_of(2, tmp_path) as homes:
        for k in range(2):
            (tmp_path / f"home{k}").mkdir()
            (tmp_path / f"home{k}/examples").symlink_to(ROOT / "examples")
        leader = homes.start(0, *first[2:], *small.split(), join="", environment=ENVIRONMENT)
        variable, *words = shlex.split(leader.join_command())
        assert [re.sub("=.*@", "=SECRET@", variable), *words] == other + small.split()
        join = variable.removeprefix(f"{JOIN}=").replace("HOST:29500", PLACE)
        member = homes.start(1, *words[2:], join=join, environment=ENVIRONMENT)
        assert [member.wait(2 * LIMIT), leader.wait()] == [0, 0]
    before, after = map(float, re.findall(r"\d\.\d{4}", leader.output())[-2:])
    assert after < before - 0.35


def test_a_cut_and_a_pause_lose_nothing_and_the_line_shows_no_weights(tmp_path):
    with homes_of(3, tmp_path) as homes:
        line, inside = homes.capture(3, "eth0"), homes.capture(2, "lo")
        commands = homes.start_all(FIT, tmp_path, "ElasticGossipStrategy(period=2)")
        homes.await_steps(commands)
        for k in range(3):
            wide = {address for address in homes.machines.listening(k) if not address.startswith("127.")}
            assert len(wide) == (k == 0)
        assert len(homes.machines.run(0, "ss -Hltn not src 127.0.0.0/8").splitlines()) == 1
        for k in (0, 2):
            homes.at_router(k, "echo 60 > /proc/sys/net/netfilter/nf_conntrack_tcp_timeout_established")
        time.sleep(6)  # until each connection has had a probe
        homes.cut(2, 15)
        homes.await_steps(commands)
        (tmp_path / "pause").touch()
        time.sleep(20)  # the router of node 1 forgets sooner
        (tmp_path / "pause").unlink()
        homes.await_steps(commands)
        results = homes.results(commands)
    assert results[0]["weight"].unique().item() == pytest.approx(sum(result["added"] for result in results) / 3)
    assert b"WEIGHTS?" * 4 in inside.read_bytes()
    assert line.stat().st_size > 500_000
    assert b"WEIGHTS?" not in line.read_bytes()


def test_with_min_replicas_a_machine_rejoins_after_each_fault(tmp_path):
    program = (FIT, tmp_path, "ElasticGossipStrategy(period=2, min_replicas=1, lost_after=timedelta(seconds=8))")
    with homes_of(2, tmp_path) as homes:
        commands = homes.start_all(*program)

        def start_again():
            commands.pop().send(signal.SIGKILL)
            until(lambda: not homes.machines.processes(1), look=0.2)
            commands.append(homes.start(1, *program))

        faults = [partial(homes.cut, 1, 20), start_again]
        for count, fault in enumerate(faults, start=1):
            homes.await_steps(commands)
            fault()
            began = time.monotonic()
            until(lambda count=count: commands[0].output().count("rank 1 joined") == count, LIMIT, 0.2)
            print(f"fault {count}: rejoined after {time.monotonic() - began:.0f} s")
        assert homes.results(commands)[0]["changes"] == ["lost", "joining", "joined"] * len(faults)


def test_with_min_replicas_the_others_continue_until_ctrl_c(tmp_path):
    program = (FIT, tmp_path, "LocalSGDStrategy(period='auto', min_replicas=1, lost_after=timedelta(seconds=5))")
    with homes_of(3, tmp_path) as homes:
        first, interrupted, terminated = commands = homes.start_all(*program)
        homes.await_steps(commands)
        homes.cut(2, 5.5)  # the ranks give each other up, but hardly the launchers
        first.await_text("rank 2 joined")
        homes.await_steps(commands)
        terminated.send(signal.SIGTERM)
        assert terminated.wait() == 128 + signal.SIGTERM
        homes.await_steps(commands[:2])
        interrupted.send(signal.SIGINT)
        assert [first.wait(), interrupted.wait()] == [1, 128 + signal.SIGINT]
        assert "node 1 was ended by SIGINT" in first.output()
        homes.await_no_process()


@pytest.mark.parametrize("is_silent", [False, True], ids=["reset", "silence"])
def test_without_min_replicas_a_run_continues_from_a_new_address(tmp_path, is_silent):
    with homes_of(2, tmp_path) as homes:
        commands = homes.start_all(FIT, tmp_path, "LocalSGDStrategy(period='auto')")
        homes.await_steps(commands)
        homes.reconnect(1, 9, is_silent)
        commands[1].await_text("the connections have resumed")
        homes.await_steps(commands)
        assert len(homes.results(commands)) == 2
        homes.await_no_process()


@pytest.mark.parametrize(("machine", "ending"), [(1, "SIGINT"), (0, "SIGTERM"), (0, "SIGKILL")])
def test_a_signal_leaves_no_rank_and_no_shard(tmp_path, machine, ending):
    with homes_of(2, tmp_path) as homes:
        elastic = ", min_replicas=1" * (machine == 0)
        # not a hang guard
        commands = homes.start_all("--timeout", 15, FIT, tmp_path, f"DownpourStrategy(shards=2{elastic})")
        homes.await_steps(commands)
        commands[machine].send(signal.Signals[ending])
        assert all(command.wait() for command in commands)
        assert f"node {machine} was " in commands[1 - machine].last_line()
        homes.await_no_process()


def test_unequal_machines_resume_from_their_own_disks_in_another_order(tmp_path):
    with homes_of(3, tmp_path) as homes:
        for epochs, order in ((1, (1, 2)), (2, (2, 1))):
            program = (FIT, tmp_path, "ElasticGossipStrategy(period=2)", epochs)
            results = homes.results(homes.start_all(*program, ranks=(1, 2, 1), order=order))
            assert [result["added"] for result in results] == [4, 8, 12, 16], "one epoch each time"
            assert results[0]["weight"].unique().item() == pytest.approx(epochs * 10)


@pytest.mark.parametrize("kind", ["loop", "callback"])
def test_other_trainers(tmp_path, kind):
    (program := tmp_path / "train.py").write_text({"loop": LOOP, "callback": CALLBACK}[kind])
    with homes_of(2, tmp_path) as homes:
        commands = homes.start_all(program, environment=ENVIRONMENT)
        assert [command.wait(LIMIT) for command in commands] == [0, 0]
    (weight,) = {re.search(r"weight (\S+)", command.output())[1] for command in commands}
    assert kind == "callback" or float(weight) == 6


def test_check_measures_through_the_port(tmp_path):
    with homes_of(3, tmp_path) as homes:
        commands = homes.start_all("check", "--seconds", 1)
        assert [command.wait(LIMIT) for command in commands] == [0, 0, 0]
    assert all("no problem found" in command.output() for command in commands)
    assert not any("has failed" in command.output() for command in commands), "probes close with data in flight"
    rates = [float(rate) for rate in re.findall(r"([\d.]+) Mbit/s", commands[0].output())]
    assert len(rates) == 6
    assert all(0 < rate < 100 for rate in rates)


def test_a_service_of_all_interfaces_is_no_port_of_the_run(tmp_path):
    """It answers at the run's address, too."""

    def ports_beside_a_service():
        with socket.create_server(("0.0.0.0", 0)), socket.create_server(("127.7.7.1", 0)) as own:
            return ports_at("127.7.7.1") != [own.getsockname()[1]]

    with Machines(2, tmp_path) as machines:
        assert machines.exit_codes([machines.fork(0, ports_beside_a_service)]) == [0]


def map_port(homes, k):
    homes.at_router(k, "nft add rule ip router in iifname eth0 tcp dport 40023 dnat to 192.168.1.2:29500")


def start_direct(homes, *program):
    """Start nodes 1 and 2 with a mapped port, and any further ones without."""
    commands = [homes.start(0, "--nnodes", homes.count, "--direct", *program)]
    commands[0].await_text("lightning-gossip run --direct")
    for k in range(1, homes.count):
        map_port(homes, k)
        advertised = {1: ["--advertise", "203.0.113.2:40023"], 2: ["--advertise", "40023"]}.get(k, [])
        commands.append(homes.start(k, "--direct", *advertised, *program))
        commands[k].await_text("joined as")
    return commands


GATED_CHECK = """
import os, sys, time
while not os.path.exists("../go"):
    time.sleep(0.1)
from lightning_gossip.__main__ import main
sys.exit(main(["check", "--seconds", "0.5"]))
"""
"""On a busy host, four imports of torch would starve the launchers during their handshakes."""


def test_nodes_connect_directly_where_they_can_and_check_shows_it(tmp_path):
    (tmp_path / "check.py").write_text(GATED_CHECK)
    with homes_of(4, tmp_path) as homes:
        homes.machines.run(4, "tc qdisc replace dev eth0 root tbf rate 4mbit burst 16kb latency 50ms")
        commands = start_direct(homes, tmp_path / "check.py")
        for k in (1, 2):
            commands[3].await_text(f"connections to node {k} ")
        (tmp_path / "go").touch()
        assert [command.wait() for command in commands] == [0] * 4
    rows = re.findall(r"^(\d) +(\d) .* (\S+) Mbit/s +(\w+)$", commands[0].output(), re.MULTILINE)
    assert {source + target for source, target, _, path in rows if path == "relay"} == {"13", "23"}
    beyond_the_relay = {source + target for source, target, rate, _ in rows if float(rate) > 8 and target != "0"}
    assert beyond_the_relay == {"12", "21", "31", "32"}
    assert "connections to node 2 are direct" in commands[1].output()
    assert "connections to node 3 go through the relay" in commands[1].output()


def test_a_node_behind_nat_trains_with_direct_ones_of_which_one_is_cut_off_and_returns(tmp_path):
    strategy = "ElasticGossipStrategy(period=2, min_replicas=1, lost_after=timedelta(seconds=8))"  # not a hang guard
    with homes_of(4, tmp_path) as homes:
        commands = start_direct(homes, FIT, tmp_path, strategy)
        homes.await_steps(commands)
        assert [len(homes.machines.run(k, "ss -Hltn not src 127.0.0.0/8").splitlines()) for k in range(4)] == [1] * 4
        homes.machines.set_link(homes.count + 2, False)
        commands[0].await_text("the connection to node 2 was lost")
        until(lambda: not homes.machines.run(1, "ss -Htn state established dst 203.0.113.3"), look=0.2)
        homes.machines.set_link(homes.count + 2, True)
        commands[2].await_text("reconnecting")
        homes.await_steps(commands)
        assert len(homes.results(commands)) == 4
    assert commands[1].output().count("connections to node 2 are direct") == 2
    assert not any("never retrieved" in command.output() for command in commands)
