"""``lightning-gossip run`` through a proxy that resets and forgets its connections."""

import json
import os
import re
import signal
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from itertools import count

import psutil
import pytest
import torch
from helpers.environments import ENVIRONMENT
from helpers.network_nodes import Machines
from helpers.ports import free_port
from helpers.tiny_language import tiny_model
from helpers.waiting import LIMIT, until
from one_port import GATED, PLAIN, PROGRAMS, SECRET, Command, Member, exchange, launchers, send

from benchmarks.shared.proxy import FaultyProxy
from lightning_gossip.tools.run import direct, launcher, sessions
from lightning_gossip.tools.run.keys import context_of

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.faults]

run = pytest.fixture(launchers, name="run")


def proxy_to(run, port):
    return run.stack.enter_context(closing(FaultyProxy(port)))


def join_apart(run, port, *arguments):
    """Join with other loopback addresses than the run's, because launchers that share them bypass the relay."""
    state = launcher.State

    class Apart(state):
        def __new__(cls, *fields):
            return state(f"127.1.{fields[0].rpartition('.')[2]}", *fields[1:]) if fields else state()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(launcher, "State", Apart)
        return run.start(*arguments, join=f"{SECRET}@127.0.0.1:{port}")


def connect(run, ranks, caller, callee):
    network = ranks[caller]["environment"]["LIGHTNING_GOSSIP_ADDRESS"].rpartition(".")[0]
    return run.stack.enter_context(socket.create_connection((f"{network}.{callee}", ranks[callee]["port"]), LIMIT))


def echo(connection):
    connection.sendall(data := os.urandom(100_000))
    with connection.makefile("rb") as answer:
        assert answer.read(len(data)) == data


@pytest.mark.cases("reset")
@pytest.mark.parametrize("fault", ["reset", "forget", "tunnel"])
def test_the_connections_of_ranks_survive_and_each_node_logs_two_lines(run, fault):
    proxy = proxy_to(run, run.port)
    commands = run.lead(PLAIN), join_apart(run, proxy.port, PLAIN)
    connections = [connect(run, run.ranks(2), *pair) for pair in ((0, 1), (1, 0))]
    list(map(echo, connections))
    assert proxy.forwarded > 400_000
    proxy.outage = "reset" if fault == "tunnel" else None
    (proxy.forget if fault == "forget" else proxy.reset)()
    if proxy.outage:
        time.sleep(2 * sessions.CHECKS_AFTER_RESET)
        proxy.outage = None
    list(map(echo, [*connections, connect(run, run.ranks(2), 0, 1), connect(run, run.ranks(2), 1, 0)]))
    for command in commands:
        command.await_text("have resumed")
    run.finish(*commands)
    for command in commands:
        assert [command.output().count(text) for text in ("interrupted", "have resumed", "Traceback")] == [1, 1, 0]


@pytest.mark.long
def test_queued_data_and_a_low_bandwidth_cause_no_reconnect(run):
    proxy = proxy_to(run, run.port)
    commands = run.lead(PLAIN), join_apart(run, proxy.port, PLAIN)
    connection = connect(run, run.ranks(2), 1, 0)
    proxy.delay, proxy.rate, began = 2.0, 50_000, time.monotonic()
    while time.monotonic() - began < 1.5 * sessions.SILENCE:
        echo(connection)
    run.finish(*commands)
    assert not any("interrupted" in command.output() for command in commands)


@pytest.mark.long
def test_a_connection_moves_to_the_relay_when_its_direct_path_dies(run, monkeypatch):
    proxy, dial = proxy_to(run, port := free_port()), direct.dial
    commands = [run.lead(PLAIN, machines=3), run.join("--direct", "--port", port, PLAIN)]
    commands[1].await_text("joined as node 1")
    monkeypatch.setattr(direct, "dial", lambda host, _, *rest: dial(host, proxy.port, *rest))
    commands.append(join_apart(run, run.port, "--direct", "--port", free_port(), PLAIN))
    commands[2].await_text("node 1 are direct")
    echo(connection := connect(run, run.ranks(3), 2, 1))
    proxy.reset()
    echo(connection)
    assert proxy.forwarded > 400_000
    proxy.outage = "silence"
    proxy.forget()
    echo(connection)
    run.finish(*commands)


@pytest.mark.long
def test_a_new_launcher_replaces_a_killed_one_without_waiting_for_the_timeout(run):
    leader, killed = run.lead("--max-restarts", 1, "--timeout", 4 * LIMIT, PLAIN), run.join(PLAIN)
    run.ranks(2)
    killed.send(signal.SIGKILL)
    leader.await_text("is interrupted")
    (again := run.join(PLAIN)).await_text("joined as node 1")
    run.finish(leader, again)


def test_a_client_without_the_secret_resumes_nothing_even_with_a_sessions_id(run):
    leader, member = run.lead(PLAIN), Member(run)
    (rank,) = run.ranks(1)
    call = 0, rank["port"], 1, "session"
    send(line := member.connect("call"), *call, 0, True)

    def try_to_resume(context):
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with suppress(ConnectionError, ssl.SSLError):
            stranger = run.connect(context)
            stranger.sendall(f"{json.dumps(['call', 1, 'token'])}\n{json.dumps([*call, 1, False])}\n".encode())
            assert stranger.recv(1) == b""

    for context in (ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), context_of(SECRET[::-1], False)):
        # newer versions of OpenSSL keep a socket's error in the thread, and report it again for its next connection
        with ThreadPoolExecutor(1) as thread:
            thread.submit(try_to_resume, context).result(LIMIT)
    assert exchange(line, b"weights", 7) == b"weights"
    assert "interrupted" not in leader.output()


# -- trainings, on nodes in network namespaces ------------------------------------------------------------------------


def two_nodes(run, folder, *program, **options):
    """Start a program on two nodes, with a proxy in front of node 0; return the proxy and the launchers."""
    folder.mkdir(exist_ok=True)
    machines = run.stack.enter_context(Machines(2, folder))
    proxy = run.stack.enter_context(closing(machines.call(0, partial(FaultyProxy, 29500, machines.address(0)))))
    join, leads = f"{SECRET}@{machines.address(0)}:{proxy.port}", ("--nnodes", 2, "--host", "127.0.0.1")
    commands = [
        Command(folder, (*leads * (k == 0), *program), join, partial(machines.fork, k), **options) for k in range(2)
    ]
    for command in commands:
        run.stack.callback(command.close)
    return proxy, commands


def inject_faults(folder, proxy, commands, outages):
    """Answer requests for faults until the run ends. With ``outages``, by their numbers, all others are resets."""
    for point in count():
        request = folder / f"fault_{point}"
        until(lambda request=request: request.exists() or not commands[1].process.is_alive(), look=0.01)
        if not request.exists():
            break
        if outages is not None:
            proxy.outage, seconds = outages.get(point, (None, 0))
            (proxy.forget if proxy.outage == "silence" else proxy.reset)()
        request.unlink()
        if proxy.outage:
            time.sleep(seconds)
            proxy.outage = None
    assert [command.wait() for command in commands] == [0, 0]
    assert point >= 22


def train(run, name, strategy, outages=None):
    """Return both ranks' results."""
    proxy, commands = two_nodes(run, folder := run.folder / name, PROGRAMS / "cut_fit.py", f"lg.{strategy}")
    inject_faults(folder, proxy, commands, outages)
    models = 6 if "Downpour" in strategy else 2 * 12  # a worker merges the pushes that wait
    assert proxy.forwarded > models * 2**20, "the weights have crossed the proxy"
    assert ("is interrupted" in commands[1].output()) == (outages is not None)
    assert not any("Traceback" in command.output() for command in commands)
    run.stack.close()  # a process can have only one network
    return [torch.load(folder / f"result_{rank}.pt") for rank in range(2)]


OUTAGES = {6: ("reset", 2 * sessions.CHECKS_AFTER_RESET), 15: ("silence", sessions.SILENCE + sessions.HEARTBEAT)}
"""The kind and the seconds of each outage: long enough for the launchers to give up the connection."""

OF_A_MINUTE = {point: (kind, 60) for point, (kind, _) in OUTAGES.items()}
each_length = pytest.mark.parametrize(
    "outages", [pytest.param(OUTAGES, id="short"), pytest.param(OF_A_MINUTE, id="minute", marks=pytest.mark.soak)]
)


@pytest.mark.long
@pytest.mark.parametrize("strategy", ["ElasticGossipStrategy(period=2)", "LocalSGDStrategy(period=2)"])
@each_length
def test_twenty_resets_and_two_outages_change_no_bit(run, strategy, outages):
    torch.testing.assert_close(train(run, "cut", strategy, outages), train(run, "whole", strategy), rtol=0, atol=0)


@pytest.mark.long
@each_length
def test_downpour_finishes_under_the_same_faults(run, outages):
    first, second = train(run, "cut", "DownpourStrategy(n_push=1, n_pull=1, load_balancing=False)", outages)
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert first[1] < 0.5  # from 1.3


@pytest.mark.long
def test_ctrl_c_saves_during_an_outage(run):
    proxy, commands = two_nodes(run, run.folder, "--timeout", 4 * LIMIT, GATED, "lg.LocalSGDStrategy(period=2)")
    until((run.folder / "train_1").exists, look=0.1)
    proxy.outage = "reset"
    proxy.reset()
    for command in commands:
        command.await_text("is interrupted")
        command.send(signal.SIGINT)
    assert [command.wait() for command in commands] == [128 + signal.SIGINT] * 2
    assert list(run.folder.glob("checkpoints/last-emergency-*"))


@pytest.mark.long
def test_the_readmes_commands_finish_under_the_same_faults(run):
    transformers, root = pytest.importorskip("transformers"), PROGRAMS.parents[1]
    (model := run.folder / "distilbert/distilgpt2").mkdir(parents=True)  # the name of the example's default
    config = transformers.GPT2Config.from_pretrained(tiny_model(model), n_positions=128, n_embd=16)
    transformers.GPT2LMHeadModel(config).save_pretrained(model)
    script, *arguments = re.search(r"gossip run (examples/.*)", (root / "README.md").read_text())[1].split()
    proxy, commands = two_nodes(
        run,
        run.folder,
        PROGRAMS / "cut_example.py",
        root / script,
        *arguments,
        environment=ENVIRONMENT | {"HF_HUB_OFFLINE": "1"},
    )
    inject_faults(run.folder, proxy, commands, OUTAGES)
    before, after = map(float, re.findall(r"\d\.\d{4}", commands[0].output())[-2:])
    assert after < before
    assert list(run.folder.glob("logs/**/model/adapter_model.safetensors"))


@pytest.mark.long
@pytest.mark.parametrize("elastic", ["", "min_replicas=1, lost_after=timedelta(seconds=8)"], ids=["fixed", "elastic"])
def test_a_node_sleeps_for_longer_than_the_timeout(run, elastic):
    strategy = f"lg.LocalSGDStrategy(period=2, timeout=timedelta(seconds=20), {elastic})"  # not a hang guard
    _, (leader, sleeper) = two_nodes(run, run.folder, "--timeout", 20, GATED, strategy)  # not a hang guard
    until((run.folder / "train_1").exists, look=0.1)
    processes = [parent := psutil.Process(sleeper.process.pid), *parent.children(recursive=True)]
    list(map(psutil.Process.suspend, processes))
    time.sleep(30)
    if not elastic:  # the nodes share this folder, and the sleeper would not save beside a better checkpoint
        leader.wait()
        (run.folder / "checkpoints").rename(run.folder / "of node 0")
    list(map(psutil.Process.resume, processes))
    if elastic:
        leader.await_text("rank 1 joined")
        run.finish(leader, sleeper)
        assert torch.load(run.folder / "exported_0") == torch.load(run.folder / "exported_1")
    else:
        assert 0 not in (leader.wait(), sleeper.wait())
        assert all("Saved an emergency checkpoint" in command.output() for command in (leader, sleeper))
        assert re.search("stayed silent for 20 s|connection to node 1 was lost", leader.output())
