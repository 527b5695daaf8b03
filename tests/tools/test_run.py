"""``lightning-gossip run`` on loopback. Ranks of one host reach each other directly, so the test plays a member too."""

import json
import os
import re
import signal
import socket
import ssl
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch
from helpers.ports import free_port
from helpers.waiting import LIMIT, until
from one_port import FIT, IMPATIENT, JOIN, LOOP, PLAIN, SECRET, Member, exchange, launchers, runs, send

from lightning_gossip import __main__, __version__
from lightning_gossip.host import addresses, forwarding, systems
from lightning_gossip.tools.run import launcher, relay, streams
from lightning_gossip.tools.run import ranks as ranks_module
from lightning_gossip.tools.run.keys import context_of

pytestmark = [pytest.mark.processes, pytest.mark.linux]


def is_closed(connection):
    with suppress(ConnectionError, ssl.SSLError):
        while connection.recv(4096):
            pass
    return True


run = pytest.fixture(launchers, name="run")


@pytest.mark.long
def test_a_loop_trains(run, tmp_path):
    (program := tmp_path / "train.py").write_text(LOOP)
    for command in (run.lead(program), run.join(program)):
        assert command.wait(LIMIT) == 0
        assert "weight 6.0" in command.output()


@pytest.mark.long
def test_a_trainer_needs_the_printed_line_and_no_num_nodes(run, tmp_path):
    program = (FIT, tmp_path, "LocalSGDStrategy(period=2)", 1)
    leader = run.lead(*program, secret="")
    secret = re.search(rf"\n{JOIN}=([0-9a-f]{{32}})@HOST:{run.port} lightning-gossip run {FIT} ", leader.output())[1]
    assert [run.join(*program, secret=secret).wait(LIMIT), leader.wait()] == [0, 0]
    assert re.search(r"node 1 \(.+, 1 rank\(s\)\) has joined, 2 of 2; round trip \d+ ms", leader.output())
    for rank in range(2):
        result = torch.load(tmp_path / f"result_{rank}.pt")
        assert result["nodes"] == 2
        assert result["weight"].unique().item() == 4 * 1.5
    files = [file for file in tmp_path.rglob("*") if file.is_file() and file.name != "output_0"]
    assert any(file.suffix == ".ckpt" for file in files)
    assert not [file for file in files if secret.encode() in file.read_bytes()]


def test_machines_start_in_any_order_and_ranks_get_torchruns_variables(run):
    early = run.join("--nproc-per-node", 2, PLAIN, "--wait", "x")
    early.await_text("Start it, and open or map that TCP port")
    leader = run.lead(PLAIN)
    ranks = run.ranks(3)
    names = ("RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "WORLD_SIZE")
    assert ["".join(rank["environment"][name] for name in names) for rank in ranks] == ["00103", "10213", "21213"]
    assert ranks[1]["argv"] == [str(PLAIN), "--wait", "x"]
    assert not ranks[0]["has_torch"], "a script may set variables before it imports torch"
    assert SECRET not in json.dumps(ranks) + leader.output() + early.output()
    run.finish(leader, early)


def test_strangers_get_nothing_and_keep_nobody_out(run, monkeypatch):
    monkeypatch.setattr(streams, "HANDSHAKE", 4)
    leader = run.lead(PLAIN)
    wrong = run.join(PLAIN, secret=SECRET[::-1])
    assert wrong.wait() == 1
    assert "has another secret" in wrong.last_line()

    without, other = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), context_of(SECRET[::-1], False)
    for context in (without, other):
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        stranger = run.connect(context)
        with suppress(ConnectionError, ssl.SSLError):
            stranger.sendall(json.dumps(["join", __version__, "token", 1, "stranger"]).encode() + b"\n")
            assert stranger.recv(1) == b""
    for stray in (b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01\xff\xff" + bytes(1 << 20)):
        with suppress(ConnectionError):
            (connection := run.connect()).sendall(stray)
        assert is_closed(connection)

    idle = [run.connect() for _ in range(200)]
    member = run.join(PLAIN)
    run.ranks(2)
    assert all(map(is_closed, idle))
    run.finish(leader, member)
    assert "stranger" not in leader.output()
    assert "Traceback" not in leader.output()


def test_a_member_reaches_the_ports_of_the_run_and_no_other(run):
    leader, member = run.lead(PLAIN), Member(run)
    (rank,) = run.ranks(1)

    def echo(port, data):
        send(line := member.connect("call"), 0, port, 1, str(port), 0, True)
        return exchange(line, data, len(data))

    assert echo(rank["port"], data := os.urandom(300_000)) == data
    with socket.create_server(("127.0.0.1", 0)) as service:
        assert echo(service.getsockname()[1], b"x") == b""
        service.setblocking(False)
        with pytest.raises(BlockingIOError):
            service.accept()
    assert run.say("call", 1, "another token").readline() == b""
    assert "Traceback" not in leader.output()


def test_a_port_of_another_machine_exists_as_long_as_it_does_there(run):
    run.lead(PLAIN)
    member = Member(run)
    run.ranks(1)
    place = (f"{member.publish([port := free_port()])}.1", port)
    offer, data = member.connect("offer"), os.urandom(300_000)
    with socket.create_connection(place, 15) as rank:
        rank.sendall(data)
    assert json.loads(offer.readline())[0] == port
    assert exchange(offer, b"", len(data) + 1) == data, "also the last bytes before the end"
    member.publish([])
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(place, 15)


@pytest.mark.faults
def test_a_rank_on_this_host_may_outlive_its_launcher(run):
    leader = run.lead(PLAIN)
    member = Member(run)
    run.ranks(1)
    address = f"{member.publish([])}.1"
    with socket.create_server((address, port := free_port())):
        with socket.socket(socket.AF_UNIX) as its_launcher:
            its_launcher.bind(forwarding.launcher_at(address))
            member.publish([port])
        member.publish([port])
    member.publish([port])  # a replacement on another host may get the same port
    offer = member.connect("offer")
    with socket.create_connection((address, port), 15):
        assert json.loads(offer.readline())[0] == port
    assert "was lost" not in leader.output()


@pytest.mark.faults
@pytest.mark.cases("SIGINT-0", "SIGTERM-1", "SIGKILL-0", "failure-1")
@pytest.mark.parametrize("machine", [0, 1])
@pytest.mark.parametrize("ending", ["SIGINT", "SIGTERM", "SIGKILL", "failure"])
def test_every_ending_ends_all_with_its_cause(run, machine, ending):
    program = (*IMPATIENT * (ending == "SIGKILL"), PLAIN)
    commands = [run.lead(*program), run.join(*program)]
    pids = [pid for rank in run.ranks(2) for pid in rank["pids"]]
    if ending == "failure":
        (run.folder / f"fail_{machine}").touch()
        status, cause = 1, f"rank {machine} has ended with code 3 on node {machine}"
    else:
        commands[machine].send(number := signal.Signals[ending])
        status, cause = 128 + number, f"node {machine} was ended by {ending}"
    if ending == "SIGKILL":
        status, cause = -9, f"the connection to node {machine} was lost"
    assert [commands[machine].wait(), commands[1 - machine].wait()] == [status, 1]
    assert commands[1 - machine].last_line().startswith(cause)
    if ending in ("SIGINT", "SIGTERM"):
        assert (run.folder / f"signal_{machine}").read_text() == ending
    until(lambda: not any(map(runs, pids)))
    assert not any("Traceback" in command.output() for command in commands)


@pytest.mark.faults
@pytest.mark.parametrize("second", [True, False], ids=["second signal", "time"])
def test_ranks_that_ignore_a_signal_are_killed(run, monkeypatch, second):
    for module in () if second else (launcher, ranks_module):
        monkeypatch.setattr(module, "GRACE", 1)
    leader = run.lead(PLAIN, "stubborn", machines=1)
    (rank,) = run.ranks(1)
    leader.send(signal.SIGTERM)
    until((run.folder / "signal_0").exists)
    if second:
        leader.send(signal.SIGTERM)
    assert leader.wait(LIMIT) == 128 + signal.SIGTERM
    until(lambda: not any(map(runs, rank["pids"])))


@pytest.mark.faults
def test_a_signal_ends_the_wait_for_other_machines(run):
    dialing = run.join(PLAIN)
    dialing.await_text("cannot reach")
    dialing.send(signal.SIGINT)
    assert dialing.wait(LIMIT) == 128 + signal.SIGINT
    leader, leaving = run.lead(PLAIN, machines=3), run.join(PLAIN)
    leader.await_text("2 of 3")
    leaving.send(signal.SIGINT)
    assert leaving.wait(LIMIT) == 128 + signal.SIGINT
    (staying := run.join(PLAIN)).await_text("joined as node 1")
    leader.send(signal.SIGINT)
    assert [leader.wait(LIMIT), staying.wait(LIMIT)] == [128 + signal.SIGINT, 1]
    assert staying.last_line() == "node 0 was ended by SIGINT"
    assert not any("Traceback" in command.output() for command in run.commands)


@pytest.mark.faults
@pytest.mark.long
@pytest.mark.parametrize("frozen", [0, 1])
def test_after_a_long_silence_a_machine_of_an_elastic_run_dials_again_and_restarts_its_ranks(run, frozen):
    commands = [run.lead(PLAIN, "elastic"), run.join(PLAIN, "elastic")]
    before = run.ranks(2)
    (run.folder / "rank_1").unlink()
    commands[frozen].send(signal.SIGSTOP)
    if frozen:
        commands[0].await_text("the connection to node 1 was lost")
    else:
        until((run.folder / "signal_1").exists)
    commands[frozen].send(signal.SIGCONT)
    assert [old["pids"] == new["pids"] for old, new in zip(before, run.ranks(2), strict=True)] == [True, False]
    assert not any(map(runs, before[1]["pids"]))
    run.finish(*commands)


@pytest.mark.faults
def test_an_elastic_run_gives_the_place_of_a_lost_machine_to_another(run):
    leader, lost = run.lead(PLAIN, "elastic"), run.join(PLAIN, "elastic")
    run.ranks(2)
    assert (extra := run.join(PLAIN)).wait() == 1
    assert extra.last_line() == "the run has no free place for a node with 1 rank(s)"
    (run.folder / "rank_1").unlink()
    lost.send(signal.SIGKILL)
    leader.await_text("the connection to node 1 was lost")
    again = run.join(PLAIN, "elastic")
    run.ranks(2)
    run.finish(leader, again)


def test_another_version_and_missing_machines_are_named(run, monkeypatch):
    # the test decides when the wait is over, so that the join does not race it
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + 600 * (run.folder / "late").exists())
    monkeypatch.setattr(relay, "time", clock)
    leader = run.lead("--wait", 600, PLAIN, machines=3)
    kind, text = json.loads(run.say("join", "0.0.1", "token", 1, "laptop").readline())
    assert (kind, text) == ("end", f"laptop has lightning-gossip 0.0.1, node 0 {__version__}. Install the same")
    member = run.join(PLAIN)
    leader.await_text("has joined, 2 of 3")
    run.touch("late")
    for command in (leader, member):
        assert command.wait() == 1
        assert command.last_line().startswith("only 2 of 3 nodes have joined within 600 s. Check that the others")
    assert text in leader.output()


@pytest.mark.parametrize(
    ("arguments", "join", "message"),
    [
        ([PLAIN], "", "give node 0 `--nnodes`"),
        ([PLAIN], f"{SECRET}@HOST:29500", "SECRET@HOST:PORT with its address"),
        ([PLAIN], f"{SECRET}@127.0.0.1:70000", "SECRET@HOST:PORT"),
        (["--nnodes", 2, "--timeout", 0, PLAIN], "", "`--timeout` must be"),
        ([PLAIN], "@127.0.0.1:{port}", "SECRET@HOST:PORT"),
        ([PLAIN], "password@127.0.0.1:{port}", "needs 32 characters, got 8"),
        (["--nnodes", 2, PLAIN], "password", "needs 32 characters, got 8"),
        (["--nnodes", 2, "--min-nodes", 3, PLAIN, "--n", "x", "--m", "x", "--h"], "", "`--min-nodes` must be"),
        (["--nnodes", 65, PLAIN], "", "`--nnodes` must be"),
        (["--nnodes", 2, "--nproc-per-node", 0, PLAIN], "", "`--nproc-per-node` must be"),
        (["--nnodes", 2, "missing.py"], "", "a Python console script or `check`, got 'missing.py'"),
    ],
)
def test_bad_input_is_refused(arguments, join, message, monkeypatch, capsys):
    monkeypatch.setenv(JOIN, join.format(port=free_port()))
    monkeypatch.setattr(launcher.Launcher, "run", None)
    assert __main__.main(["run", "--host", "127.0.0.1", *map(str, arguments)]) == 1
    assert message in capsys.readouterr().err


def test_other_systems_are_refused_by_name(monkeypatch, capsys):
    monkeypatch.setattr(systems, "LINUX", False)
    with pytest.raises(SystemExit):
        __main__.main(["run", str(PLAIN)])
    assert "needs Linux. On Windows use WSL 2" in capsys.readouterr().err


def test_a_public_address_points_to_the_command(monkeypatch):
    monkeypatch.delenv(addresses.ALLOW_PUBLIC, raising=False)
    with pytest.raises(addresses.PublicAddress, match="`lightning-gossip run`"):
        addresses.refuse_public("203.0.113.1", "the run's store")  # it only looks at the number


@pytest.mark.parametrize(
    ("asked", "has_gpu", "used"), [("cpu:gloo,cuda:nccl", 1, "gloo"), (None, 1, "gloo"), (None, 0, None)]
)
def test_the_default_group_never_uses_nccl(asked, has_gpu, used, monkeypatch, recwarn):
    monkeypatch.setattr(forwarding, "_has_replaced_nccl", False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: has_gpu)
    dist = SimpleNamespace(ProcessGroupGloo=type("Gloo", (), {}), distributed_c10d=SimpleNamespace())
    dist.init_process_group = lambda backend, device_id: (backend, device_id)
    forwarding._use_own_address(dist)
    assert dist.init_process_group(asked, device_id=0) == (used, None if used else 0)
    assert len(recwarn) == has_gpu
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    assert [forwarding.may_use_nccl(size) for size in (2, 8)] == [has_gpu, False]


def test_without_the_command_nothing_is_patched():
    assert torch.distributed.init_process_group.__code__.co_name != "with_gloo"
    assert torch.distributed.ProcessGroupGloo.__init__.__name__ == "__init__"


@pytest.mark.long
def test_replicas_share_the_device_of_each_node(run, tmp_path):
    program = (FIT.with_name("train.py"), tmp_path, "--devices", 1, "--replicas-per-node", 2, "--timeout", 2 * LIMIT)
    leader, member = run.lead("--nproc-per-node", 2, *program), run.join("--nproc-per-node", 1, *program)
    assert [member.wait(4 * LIMIT), leader.wait()] == [0, 0]
    assert len({file.read_text() for file in tmp_path.glob("result_[012].*.json")}) == 1
    assert "replicas_per_node=2: ranks 0, 1 on cpu" in leader.output()
    assert "replicas_per_node=2: rank 2 on cpu" in member.output()
    assert "Pass `--nproc-per-node 2` to the launcher" in member.output()
