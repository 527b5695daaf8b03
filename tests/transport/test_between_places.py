"""torchrun over WireGuard: one reachable node, and two behind routers."""

import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from helpers.doc_pages import ROOT
from helpers.environments import LEAN
from helpers.network_nodes import Machines
from helpers.waiting import LIMIT, until

from benchmarks.shared.namespaces import NetworkUnavailable

pytestmark = [pytest.mark.forks, pytest.mark.launches, pytest.mark.long, pytest.mark.faults]

NODES, ROUTERS = (0, 1, 2), {1: 3, 2: 4}
WHERE = {"# on every node": NODES, "# on node 0": (0,), "# on nodes 1 and 2": (1, 2)}

ROUTER = """
ip link add lan type veth peer name eth0 netns {home}
ip address add 192.168.1.1/24 dev lan
ip link set lan up
echo 1 > /proc/sys/net/ipv4/ip_forward
nft 'add table ip router
add chain ip router out {{ type nat hook postrouting priority 100; }}
add rule ip router out oifname eth0 masquerade
add chain ip router through {{ type filter hook forward priority 0; }}
add rule ip router through iifname eth0 ct state != established drop'
"""

PROGRAM = """
from datetime import timedelta
from functools import partial
from pathlib import Path
from helpers.network_nodes import DataLoader, Drift, over_links, pl
SILENCE = timedelta(minutes=2)  # not a hang guard
ElasticGossipStrategy = partial(over_links, "elastic")
Trainer = partial(pl.Trainer, barebones=True, max_epochs=1)
trainer = Trainer(devices=1, num_nodes=3, strategy=ElasticGossipStrategy(period=8, min_replicas=2, lost_after=SILENCE))
trainer.fit(Drift(Path(".."), 50_000), DataLoader(range(12_000)))
"""

KEYS = """\
# on every node
umask 077
wg genkey | tee private.key | wg pubkey > node$NODE.pub
"""

TUNNEL = """\
# on every node
ip link add wg0 type wireguard || wireguard-go wg0
wg set wg0 private-key private.key listen-port 51820
ip address add 10.8.0.$((NODE + 1))/24 dev wg0
ip link set wg0 mtu 1420 up
nft -f - <<END
table inet training {
    chain input {
        type filter hook input priority 0
        iifname != { "lo", "wg0" } tcp dport != { 22 } ct state new drop
    }
    chain forward {
        type filter hook forward priority 0
        iifname "wg0" oifname != "wg0" drop
    }
}
END
"""

HUB = """\
# on node 0
for k in 1 2; do wg set wg0 peer "$(cat node$k.pub)" allowed-ips 10.8.0.$((k + 1))/32; done
echo 1 > /proc/sys/net/ipv4/conf/wg0/forwarding
"""

SPOKES = """\
# on nodes 1 and 2
wg set wg0 peer "$(cat node0.pub)" endpoint 203.0.113.1:51820 allowed-ips 10.8.0.0/24 persistent-keepalive 10
"""

TRAIN = """\
# on every node
lightning-gossip check --nnodes 3 --node-rank "$NODE" --master-addr 10.8.0.1
torchrun --nnodes 3 --nproc-per-node 1 --node-rank "$NODE" --master-addr 10.8.0.1 train.py
"""


def build_places(machines):
    for k, outer in enumerate((0, *ROUTERS.values())):
        machines.run(outer, f"ip address flush eth0; ip address add 203.0.113.{k + 1}/24 dev eth0")
    for home, router in ROUTERS.items():
        machines.run(home, "ip link delete eth0")
        machines.run(router, ROUTER.format(home=machines._of(home)))
        machines.run(home, "ip address add 192.168.1.2/24 dev eth0; ip link set eth0 up")
        machines.run(home, "ip route add default via 192.168.1.1")


def capture(machines, machine, file):
    with file.open("wb") as packets:
        command = ["tcpdump", "-ni", "eth0", "-s", "96", "-U", "-w", "-"]
        process = machines.start(machine, command, os.environ, stdout=packets, stderr=subprocess.PIPE)
    assert b"listening on eth0" in process.stderr.readline()
    return process


def packets(file, condition):
    read = subprocess.run(["tcpdump", "-nr-", condition], input=file.read_bytes(), capture_output=True, check=True)
    return read.stdout.decode().splitlines()


def test_training_stays_in_the_tunnel_and_survives_a_new_address(tmp_path):
    folders = [tmp_path / f"node{node}" for node in NODES]
    for folder in folders:
        folder.mkdir()
        (folder / "train.py").write_text(PROGRAM)
    environment = LEAN | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    environment["PYTHONPATH"] += f":{ROOT}:{ROOT / 'tests'}"

    def follow(block):
        for node in WHERE[block.splitlines()[0]]:
            machines.run(node, f"NODE={node}\n{block}", folders[node])

    def printed():
        return "\n".join((folder / "printed").read_text() for folder in folders)

    def sent(node):
        return int(machines.run(node, "cat /sys/class/net/wg0/statistics/tx_bytes"))

    def await_steps():
        for mark in tmp_path.glob("training_*"):
            mark.unlink()
        until(lambda: len(list(tmp_path.glob("training_*"))) == 3 or any(n.poll() for n in nodes), 2 * LIMIT, look=0.2)
        assert [node.poll() for node in nodes] == [None] * 3, printed()

    with Machines(5, tmp_path, needs=("wg", "wireguard-go", "nft", "tcpdump")) as machines:
        machines.set_rate(20)
        build_places(machines)
        files = {outer: tmp_path / f"{outer}.pcap" for outer in (0, *ROUTERS.values())}
        captures = [capture(machines, outer, file) for outer, file in files.items()]
        follow(KEYS)
        for node in NODES:
            for other in set(NODES) - {node}:
                shutil.copy(folders[node] / f"node{node}.pub", folders[other])
        for block in (TUNNEL, HUB, SPOKES):
            follow(block)
        command = ["bash", "-ec", f"exec > printed 2>&1\n{TRAIN}"]
        nodes = [machines.start(k, command, environment | {"NODE": str(k)}, cwd=folders[k]) for k in NODES]
        await_steps()

        before = sent(2)
        until(lambda: sent(2) > before + 3 * 400_000, look=0.2)  # snapshots pass the tunnel
        assert [machines.listening(k) for k in (1, 2)] == [{"10.8.0.2"}, {"10.8.0.3"}]
        outside = [row.split()[3] for row in machines.run(0, "ss -Hltn not src 10.8.0.1").splitlines()]
        assert [address.rpartition(":")[2] for address in outside] == ["29500"], "only torchrun's own store"
        machines.run(3, "ip address add 203.0.113.66/32 dev eth0")
        stranger = "import socket; socket.create_connection(('203.0.113.1', 29500), 2, ('203.0.113.66', 0))"
        machines.run(3, "nft insert rule ip router out ip saddr 203.0.113.66 accept")
        with pytest.raises(NetworkUnavailable, match="timed out"):
            machines.run(3, f'{sys.executable} -c "{stranger}"')

        machines.run(4, "ip address flush eth0")  # a provider disconnects the router, and gives it another address
        time.sleep(30)
        machines.run(4, "ip address add 203.0.113.9/24 dev eth0")
        await_steps()
        (tmp_path / "enough").touch()
        assert [node.wait(LIMIT) for node in nodes] == [0, 0, 0], printed()
        assert "203.0.113.9:" in machines.run(0, "wg show wg0 endpoints", folders[0])
        for process in captures:
            process.terminate()
            process.communicate(timeout=LIMIT)

    print((folders[0] / "printed").read_text())
    assert len(re.findall("no problem found", printed())) == 3
    results = [torch.load(tmp_path / f"result_{node}.pt") for node in NODES]
    for result in results:
        assert result["changes"] == []
        assert torch.equal(result["weight"], results[0]["weight"])
    assert results[0]["weight"].unique().item() == pytest.approx(sum(result["added"] for result in results) / 3)
    for file in files.values():
        assert len(packets(file, "udp port 51820")) > 1000
        # ARP and IPv6's multicast find neighbours on the cable; the stranger's request must remain unanswered
        assert packets(file, "not (udp port 51820 or arp or ip6 multicast or igmp or src 203.0.113.66)") == []
