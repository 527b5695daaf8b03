"""What `ss -ltn` shows during a run: loopback on one node, one interface on several, and no public address."""

import os
import subprocess
from functools import partial

import pytest
import torch.distributed as dist
from helpers.network_nodes import Machines, training
from helpers.waiting import SOON, until
from lightning.fabric import Fabric
from torch import nn

from lightning_gossip import Gossip, LocalSGD, ReplicaFabricStrategy
from lightning_gossip.__main__ import main
from lightning_gossip.host import addresses
from lightning_gossip.parameter_server.server.process import serve_shard
from lightning_gossip.trainer.options import TIMEOUT

pytestmark = pytest.mark.forks

KINDS = ["elastic", "asynchronous", "pull", "local sgd, every step", "diloco", "downpour, every step"]

ALLOWED = {"LIGHTNING_GOSSIP_ALLOW_PUBLIC": "1"}


@pytest.fixture
def machines(tmp_path):
    """Two nodes with two networks between them; the second has addresses that count as public."""
    with Machines(2, tmp_path) as machines:
        machines.run(0, f"ip link add eth1 type veth peer name eth1 netns {machines._of(1)}")
        for k in range(2):
            machines.run(k, f"ip address add 203.0.113.{k + 1}/24 dev eth1; ip link set eth1 up")
        yield machines


def listening_in_training(machines, processes):
    machines.await_training(2)
    found = [machines.listening(0), machines.listening(1)]
    machines.finish(processes)
    return found


def loop(folder, replicas, rank):
    with replicas:
        for _ in range(4):
            with replicas.step():
                pass
        (folder / f"training_{rank}").touch()
        until((folder / "enough").exists, look=0.1)


@pytest.mark.cases("pull-None")
@pytest.mark.parametrize("min_replicas", [None, 1])
@pytest.mark.parametrize("strategy", KINDS)
def test_one_machine_listens_on_loopback(machines, tmp_path, strategy, min_replicas):
    train = training(tmp_path, strategy, devices=2, start_method="fork", min_replicas=min_replicas)
    launcher = machines.fork(0, train, host_name="203.0.113.1")
    assert listening_in_training(machines, [launcher]) == [{"127.0.0.1"}, set()]


@pytest.mark.cases("elastic-1")
@pytest.mark.parametrize("min_replicas", [1, None])
@pytest.mark.parametrize("strategy", KINDS)
def test_several_machines_listen_towards_the_main_address(machines, tmp_path, strategy, min_replicas):
    nodes = machines.nodes(training(tmp_path, strategy, nodes=2, min_replicas=min_replicas), range(2))
    assert listening_in_training(machines, nodes) == [{machines.address(0)}, {machines.address(1)}]


@pytest.mark.long
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_a_main_machine_that_finds_loopback_for_its_name_uses_the_named_interface(machines, tmp_path, min_replicas):
    train = training(tmp_path, "downpour", nodes=2, min_replicas=min_replicas)
    nodes = [
        machines.fork(k, train, NODE_RANK=str(k), MASTER_ADDR=main, MASTER_PORT="29500", GLOO_SOCKET_IFNAME="eth0")
        for k, main in enumerate(["127.0.1.1", machines.address(0)])
    ]
    assert listening_in_training(machines, nodes) == [{machines.address(0)}, {machines.address(1)}]


@pytest.mark.cases("Gossip")
@pytest.mark.parametrize("kind", [Gossip, LocalSGD])
def test_a_plain_loop_and_its_store_listen_on_loopback(machines, tmp_path, kind):
    def train(rank):
        place = {"store": dist.TCPStore("localhost", 29500), "rank": rank, "world_size": 2, "min_replicas": 1}
        loop(tmp_path, kind(nn.Linear(2, 2), period=1, **place), rank)

    machines.fork(0, partial(main, ["store"]))
    ranks = [machines.fork(0, partial(train, rank), host_name="203.0.113.1") for rank in range(2)]
    assert listening_in_training(machines, ranks) == [{"127.0.0.1"}, set()]


@pytest.mark.cases("1")
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_fabric_listens_on_loopback(machines, tmp_path, min_replicas):
    def train(fabric):
        loop(tmp_path, Gossip(nn.Linear(2, 2), min_replicas=min_replicas), fabric.global_rank)

    def launch():
        Fabric(accelerator="cpu", devices=2, strategy=ReplicaFabricStrategy(start_method="fork")).launch(train)

    assert listening_in_training(machines, [machines.fork(0, launch, "203.0.113.1")]) == [{"127.0.0.1"}, set()]


@pytest.mark.long
def test_workers_on_one_machine_reach_a_shard_on_another(machines, tmp_path):
    machines.fork(1, lambda: serve_shard(machines.address(1), 29600, TIMEOUT) or os._exit(0))
    shards = [f"{machines.address(1)}:29600"]
    launcher = machines.fork(0, training(tmp_path, "downpour", devices=2, start_method="fork", shard_addresses=shards))
    assert listening_in_training(machines, [launcher]) == [{"127.0.0.1", machines.address(0)}, {machines.address(1)}]


@pytest.mark.cases("address-None")
@pytest.mark.parametrize("min_replicas", [None, 1])
@pytest.mark.parametrize(
    "public", [{"MASTER_ADDR": "203.0.113.1"}, {"GLOO_SOCKET_IFNAME": "eth1"}], ids=["address", "interface"]
)
def test_all_ranks_refuse_a_public_address(machines, tmp_path, public, min_replicas):
    nodes = machines.nodes(training(tmp_path, "elastic", nodes=2, min_replicas=min_replicas), range(2), **public)
    assert machines.exit_codes(nodes, SOON) == [1, 1]
    for node in nodes:
        assert "would use the public address 203.0.113." in node.printed()
        assert "LIGHTNING_GOSSIP_ALLOW_PUBLIC=1" in node.printed()


@pytest.mark.cases("None")
@pytest.mark.parametrize("min_replicas", [1, None])
def test_the_variable_allows_public_addresses(machines, tmp_path, min_replicas):
    train = training(tmp_path, "downpour", nodes=2, min_replicas=min_replicas)
    nodes = machines.nodes(train, range(2), MASTER_ADDR="203.0.113.1", **ALLOWED)
    assert listening_in_training(machines, nodes) == [{"203.0.113.1"}, {"203.0.113.2"}]


@pytest.mark.skipif(not os.path.exists("/proc/sys/net/ipv6"), reason="needs IPv6")
@pytest.mark.parametrize(("interface", "refused"), [("", True), ("eth0", False)])
def test_the_guard_judges_the_address_that_gloo_binds(tmp_path, interface, refused):
    """One interface has a private and a public address, and the host's name has both, the public one first."""

    def choose():
        (hosts := tmp_path / "hosts").write_text(f"2001:db8::1 both\n{machines.address(0)} both\n")
        subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)  # this fork has mounts of its own
        addresses.choose_interface(None)

    with Machines(2, tmp_path) as machines:
        machines.run(0, "echo 0 > /proc/sys/net/ipv6/conf/eth0/disable_ipv6")
        machines.run(0, "ip address add 2001:db8::1/64 dev eth0 nodad")
        process = machines.fork(0, choose, "both", GLOO_SOCKET_IFNAME=interface)
        assert machines.exit_codes([process], SOON) == [refused], process.printed()
    assert ("the public address 2001:db8::1" in process.printed()) == refused


def test_the_address_of_the_store_command(machines):
    for arguments, environment, address in [
        ([], {}, "127.0.0.1"),
        ([], {"MASTER_ADDR": machines.address(0)}, machines.address(0)),
        ([], {"GLOO_SOCKET_IFNAME": "eth0"}, machines.address(0)),
        ([], ALLOWED, "127.0.0.1"),
        (["--allow-public"], {"MASTER_ADDR": machines.address(0)}, machines.address(0)),
        (["--host", machines.address(0)], {}, machines.address(0)),
        (["--host", "203.0.113.1", "--allow-public"], {}, "203.0.113.1"),
    ]:
        store = machines.fork(0, partial(main, ["store", *arguments]), **environment)
        until(partial(machines.listening, 0), look=0.1)
        assert machines.listening(0) == {address}
        store.kill()
        store.join()


def test_servers_refuse_bad_addresses(machines):
    for serve, environment, message in [
        (partial(main, ["store", "--host", "0.0.0.0"]), {}, "the public address 203.0.113.1"),
        (partial(serve_shard, "203.0.113.1", 0, TIMEOUT), {}, "the public address 203.0.113.1"),
        (partial(main, ["store", "--host", machines.address(1)]), {}, "This node has 127.0.0.1, 10.77.0.1"),
        (partial(main, ["store"]), {"GLOO_SOCKET_IFNAME": "wg0"}, "(lo, eth0, eth1), got 'wg0'"),
        (partial(main, ["store"]), dict.fromkeys(ALLOWED, "yes"), "must be 0 or 1, got 'yes'"),
    ]:
        server = machines.fork(0, serve, **environment)
        assert machines.exit_codes([server], SOON) == [1]
        assert message in server.printed()
