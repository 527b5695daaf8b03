"""``lightning-gossip run`` through SSH, with a dead address, with a paused receiver, and in a sandbox."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from functools import partial

import pytest
import torch
from helpers.environments import LEAN
from helpers.network_nodes import Machines
from helpers.waiting import LIMIT, until
from one_port import GATED, JOIN, LOOP, PLAIN, SECRET, launchers

pytestmark = [pytest.mark.processes, pytest.mark.linux]

run = pytest.fixture(launchers, name="run")

TRANSFER = """
import hashlib, os, socket, sys, time
from pathlib import Path
from lightning_gossip.host import forwarding

data = hashlib.shake_128().digest(int(sys.argv[2]))
if os.environ["RANK"] == sys.argv[1]:
    server = socket.create_server((forwarding.own_address(), 4000))
    forwarding.announce()
    Path("listening").touch()
    connection = server.accept()[0]
    time.sleep(15)
    assert connection.makefile("rb").read() == data
    Path("received").touch()
else:
    forwarding.announce()
    while not Path("listening").exists():
        time.sleep(0.1)
    with socket.create_connection((forwarding.own_address()[:-1] + sys.argv[1], 4000)) as connection:
        connection.sendall(data)
    while not Path("received").exists():
        time.sleep(0.1)
"""


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_a_trainer_resumes_or_rejoins_after_its_ssh_tunnel_was_down(run, min_replicas):
    folder = run.folder
    machines = run.stack.enter_context(Machines(2, folder, needs=("ssh", "sshd", "ssh-keygen", "unshare")))
    host = machines.address(0)
    for key in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / key], check=True, timeout=LIMIT)
    (folder / "known").write_text(f"{host} {(folder / 'host.pub').read_text()}")
    (folder / "sshd_config").write_text(
        f"ListenAddress {host}\nHostKey {folder}/host\nAuthorizedKeysFile {folder}/user.pub\nStrictModes no\n"
        "PidFile none\nAuthenticationMethods publickey\nPermitOpen 127.0.0.1:29500\nMaxSessions 0\n"
    )
    # sshd needs /run/sshd, which only its service creates
    sshd = f"mount -t tmpfs none /run && mkdir /run/sshd && exec {shutil.which('sshd')} -De -f {folder}/sshd_config"
    machines.start(0, ["unshare", "--mount", "sh", "-c", sshd], os.environ)
    until(lambda: host in machines.listening(0), look=0.2)
    ssh = f"ssh -F none -i {folder}/user -o IdentitiesOnly=yes -o IdentityAgent=none -o BatchMode=yes"
    ssh += f" -o UserKnownHostsFile={folder}/known -NL 29500:127.0.0.1:29500 {host}"
    tunnel = machines.start(1, ssh.split(), os.environ)

    program = (GATED, f"lg.LocalSGDStrategy(period='auto', {min_replicas=})")
    leader = run.start("--nnodes", 2, "--host", "127.0.0.1", *program, join=SECRET, fork=partial(machines.fork, 0))
    member = run.start(*program, join=f"{SECRET}@127.0.0.1:29500", fork=partial(machines.fork, 1))
    member.await_text("joined as node 1")
    run.await_files("train_0", "train_1")
    tunnel.kill()
    member.await_text("tunnel to it is down" if min_replicas else "is interrupted")
    machines.start(1, ssh.split(), os.environ)
    leader.await_text("rank 1 joined" if min_replicas else "have resumed")
    run.finish(leader, member)
    assert torch.load(folder / "exported_0") == torch.load(folder / "exported_1")


@pytest.mark.long
@pytest.mark.faults
def test_a_node_stops_reconnecting_after_the_timeout_and_names_both_causes(run):
    leader, member = run.lead(PLAIN, machines=3), run.join("--timeout", 5, PLAIN)  # not a hang guard
    member.await_text("joined as node 1")
    leader.send(signal.SIGKILL)
    assert member.wait() == 1
    assert "after 5 s (`--timeout`). Either it has exited, or the network or tunnel" in member.last_line()


@pytest.mark.long
@pytest.mark.parametrize(("receiver", "nbytes"), [(0, 2**26), (1, 2**26), (0, 2**23), (1, 2**23)])
def test_a_transfer_continues_after_its_receiver_has_paused_beyond_the_timeout(run, receiver, nbytes):
    """The smaller transfer fits into the buffers on the way, so that its sender closes during the pause."""
    machines = run.stack.enter_context(Machines(2, run.folder))
    (run.folder / "transfer.py").write_text(TRANSFER)
    # not a hang guard
    program, join = (("--timeout", 5, "transfer.py", receiver, nbytes), f"{SECRET}@{machines.address(0)}:29500")
    leader = run.start("--nnodes", 2, *program, join=join, fork=partial(machines.fork, 0))
    member = run.start(*program, join=join, fork=partial(machines.fork, 1))
    assert [leader.wait(), member.wait()] == [0, 0]


def test_a_dead_ipv6_address_falls_back_to_ipv4(run, monkeypatch):
    try:
        dead = run.stack.enter_context(socket.create_server(("::1", 0), family=socket.AF_INET6, backlog=0))
    except OSError:
        pytest.skip("needs IPv6 on loopback")
    run.stack.enter_context(socket.create_connection(dead.getsockname()[:2]))  # a full backlog drops further packets
    resolve = partial(socket.getaddrinfo, type=socket.SOCK_STREAM)
    records = resolve(*dead.getsockname()[:2]) + resolve("127.0.0.1", run.port)
    leader = run.lead(PLAIN)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_: records)
    member = run.start(PLAIN, join=f"{SECRET}@localhost:{run.port}")
    member.await_text("joined as node 1")
    run.finish(leader, member)


@pytest.mark.long
def test_a_loop_trains_in_gvisor(tmp_path):
    sandbox = ["runsc", f"--root={tmp_path}/state", "--network=none", "--ignore-cgroups", "do", f"--cwd={tmp_path}"]
    if not shutil.which("runsc") or subprocess.run([*sandbox, "true"], timeout=LIMIT, check=False).returncode:
        pytest.skip("needs gVisor, and the right to start it")
    (tmp_path / "train.py").write_text(LOOP)
    launch = f"timeout 400 {sys.executable} -m lightning_gossip run"
    both = f"{launch} --wait 120 train.py & {launch} --nnodes 2 --host 127.0.0.1 train.py && wait $!"
    environment = LEAN | {JOIN: f"{SECRET}@127.0.0.1:29500"}
    done = subprocess.run(
        [*sandbox, "sh", "-c", both], env=environment, capture_output=True, text=True, timeout=3 * LIMIT, check=False
    )
    assert (done.returncode, done.stdout.count("6.0")) == (0, 2), done.stderr
