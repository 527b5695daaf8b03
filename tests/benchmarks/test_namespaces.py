"""benchmarks/shared/namespaces.py: links have the given rate, and every kind of ending cleans up."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from helpers.waiting import LIMIT, until

from benchmarks import ROOT
from benchmarks.shared.namespaces import Network, NetworkUnavailable, burst_bytes, check_requirements, remove_leftovers

pytestmark = [pytest.mark.processes, pytest.mark.linux]

HOLD = """
import os, sys, time
from benchmarks.shared.namespaces import Network
with Network(2) as network:
    network.start(1, ["sleep", "600"], os.environ)
    print("up", flush=True)
    time.sleep(600)
"""
SEND = """
import socket, sys, time
with socket.create_connection((sys.argv[1], 5000)) as connection:
    for _ in range(3):
        start = time.perf_counter()
        connection.sendall(bytes(int(sys.argv[2])))
        connection.recv(1)
        print(time.perf_counter() - start)
"""
RECEIVE = """
import socket, sys
with socket.create_server((sys.argv[1], 5000)) as server:
    print("listening", flush=True)
    connection, _ = server.accept()
    for _ in range(3):
        left = int(sys.argv[2])
        while left:
            left -= len(connection.recv(min(left, 2**20)))
        connection.sendall(bytes(1))
"""


@pytest.fixture
def network() -> Iterator[Any]:
    """Return a network of two ranks; skip the test without root or if namespaces are not allowed."""
    try:
        check_requirements()
    except NetworkUnavailable as error:
        pytest.skip(str(error))
    with Network(2) as network:
        yield network


def own_namespaces(owner: int) -> list[str]:
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
    return [line.split()[0] for line in listed.splitlines() if f"-{owner}-" in line]


def bucket_rates(namespace: str) -> list[int]:
    """Return the bytes per second of each token bucket."""
    listed = subprocess.check_output(["tc", "-json", "-n", namespace, "qdisc", "show"], timeout=LIMIT)
    return [qdisc["options"]["rate"] for qdisc in json.loads(listed) if qdisc["kind"] == "tbf"]


def test_a_process_can_have_two_networks(network: Any) -> None:
    first = own_namespaces(os.getpid())
    with Network(2) as second:
        second.set_rate(8)
        assert len(own_namespaces(os.getpid())) == 2 * len(first)
        assert not any(map(bucket_rates, first))
    assert sorted(own_namespaces(os.getpid())) == sorted(first)


def test_the_link_rate_limits_a_transfer(network: Any) -> None:
    megabits, payload = 100, 2_000_000
    network.set_rate(megabits)
    command = [sys.executable, "-c"]
    arguments = [network.address(0), str(payload)]
    receiver = network.start(0, [*command, RECEIVE, *arguments], os.environ, stdout=subprocess.PIPE)
    assert receiver.stdout.readline() == b"listening\n"
    sender = network.start(1, [*command, SEND, *arguments], os.environ, stdout=subprocess.PIPE)
    out, _ = sender.communicate(timeout=LIMIT)
    seconds = sorted(map(float, out.split()))[1]
    assert seconds > (payload - burst_bytes(megabits)) * 8 / (megabits * 1e6), "never faster than the bucket"
    # A busy machine can make a transfer arbitrarily slow, so only the kernel can tell that no rate is too low.
    rates = [rate for namespace in own_namespaces(os.getpid()) for rate in bucket_rates(namespace)]
    assert rates == [megabits * 1e6 / 8] * 4, "an uplink and a downlink for each rank"


@pytest.mark.long
def test_a_delayed_link_answers_no_sooner_than_its_round_trip(network: Any) -> None:
    network.delay(1, 50)
    command, arguments = [sys.executable, "-c"], [network.address(0), "100000"]
    receiver = network.start(0, [*command, RECEIVE, *arguments], os.environ, stdout=subprocess.PIPE)
    assert receiver.stdout.readline() == b"listening\n"
    out, _ = network.start(1, [*command, SEND, *arguments], os.environ, stdout=subprocess.PIPE).communicate(
        timeout=LIMIT
    )
    assert min(map(float, out.split())) >= 0.1


def test_ranks_cannot_reach_the_hosts_loopback(network: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as host:
        port = host.getsockname()[1]
        connect = f"import socket; socket.create_connection(('127.0.0.1', {port}), timeout=5)"
        process = network.start(0, [sys.executable, "-c", connect], os.environ, stderr=subprocess.PIPE)
        _, error = process.communicate(timeout=LIMIT)
    assert b"refused" in error, "each rank has its own loopback"


@pytest.mark.cases("15")
@pytest.mark.faults
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, 9])
def test_no_namespace_or_process_is_left_after_a_signal(network: Any, number: signal.Signals) -> None:
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    with subprocess.Popen([sys.executable, "-c", HOLD], env=environment, stdout=subprocess.PIPE) as owner:
        try:
            assert owner.stdout is not None
            assert owner.stdout.readline() == b"up\n"
            names = own_namespaces(owner.pid)
            assert len(names) == 3, "two ranks and the switch"
            until(lambda: any(pids_in(name) for name in names))  # a process runs in this namespace
            inside = [pid for name in names for pid in pids_in(name)]
            owner.send_signal(number)
            owner.wait(timeout=LIMIT)
        finally:
            owner.kill()
    if number == signal.SIGKILL:
        remove_leftovers()  # a network that another test starts may do it first
    assert own_namespaces(owner.pid) == []
    until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in inside))
    assert len(own_namespaces(os.getpid())) == 3, "the namespaces of a running owner stay"


def test_a_leftover_that_another_run_removes_first_is_no_error(network: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    listings = iter([[f"gossip-bench-{os.getpid()}-1-switch"], []])
    with monkeypatch.context() as patch:
        patch.setattr("benchmarks.shared.namespaces._namespaces", lambda: next(listings))
        remove_leftovers()
    assert next(listings, None) is None, "it has checked that the namespace is gone"


def pids_in(namespace: str) -> list[str]:
    return subprocess.run(["ip", "netns", "pids", namespace], capture_output=True, text=True, check=True).stdout.split()


def test_without_root_an_error_is_raised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(NetworkUnavailable, match="root"):
        Network(2).__enter__()


@pytest.mark.parametrize("ranks", [0, 1, 251])
def test_ranks_out_of_range(ranks: int) -> None:
    with pytest.raises(ValueError, match=f"from 2 to 250, got {ranks}"):
        Network(ranks)
