"""``lightning-gossip run`` lets ranks save and export when a run ends early."""

import fcntl
import os
import pty
import signal
import sys
import termios
import time
from functools import partial

import pytest
import torch
from helpers.environments import LEAN
from helpers.ports import free_port
from helpers.waiting import LIMIT, until
from one_port import GATED, IMPATIENT, JOIN, SECRET, STAGED, fork_here, launchers, runs

from lightning_gossip.__main__ import main
from lightning_gossip.tools.run import ranks

pytestmark = [pytest.mark.processes, pytest.mark.linux, pytest.mark.faults]

run = pytest.fixture(launchers, name="run")


def lead_with_output(run, kind, *arguments):
    """Start node 0 with its output in a terminal, in a pipe, or closed; return its process and the reading end."""
    reader, writer = pty.openpty() if kind == "terminal" else os.pipe()

    def command():
        os.close(reader)
        os.setsid()
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        if kind == "terminal":
            fcntl.ioctl(writer, termios.TIOCSCTTY, 0)
        os.dup2(writer, 1)
        os.dup2(writer, 2)
        sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__
        if kind == "closed":
            os.close(1)
        os.chdir(run.folder)
        os.environ.update(LEAN | {JOIN: SECRET})
        return main(["run", "--host", "127.0.0.1", "--port", str(free_port()), "--nnodes", "1", *map(str, arguments)])

    process = fork_here(command)
    os.close(writer)
    os.set_blocking(reader, False)
    run.stack.callback(process.kill)
    return process, run.stack.enter_context(os.fdopen(reader, "rb", buffering=0))


@pytest.mark.long
def test_a_closed_terminal_writes_a_checkpoint_as_ctrl_c_does(run):
    leader, terminal = lead_with_output(
        run, "terminal", "--nproc-per-node", 2, GATED, "lg.ElasticGossipStrategy(period=2)"
    )
    until(lambda: terminal.read() is None and (run.folder / "train_0").exists(), look=0.1)
    terminal.close()
    leader.join(LIMIT)
    assert torch.load(run.folder / "checkpoints/last.ckpt")["global_step"] >= 3
    assert leader.exitcode == 128 + signal.SIGHUP


@pytest.mark.long
def test_a_trainers_export_outlasts_the_failure_of_another_node(run):
    run.touch("enough", "hold_export_0", "fail_export_1")
    program = (GATED, "lg.LocalSGDStrategy(period=2)")
    leader, member = run.lead(*program), run.join(*program)
    assert member.wait(LIMIT) == 1
    leader.await_text("Waiting for this node's ranks")
    (run.folder / "hold_export_0").unlink()
    assert leader.wait() == 1
    assert (run.folder / "exported_0").exists()
    assert leader.last_line() == "rank 1 has ended with code 1 on node 1"


@pytest.mark.long
@pytest.mark.parametrize(
    ("event", "cause"),
    [("terminate", "rank 3 has received SIGTERM on node 1"), ("fail", "rank 3 has failed on node 1")],
)
def test_the_launchers_name_the_rank_that_has_stopped_the_run_and_not_the_first_to_exit(run, event, cause):
    run.touch(f"{event}_train_3", "hold_exit_2", "hold_exit_3")
    program = ("--nproc-per-node", 2, GATED, "lg.LocalSGDStrategy(period=2)")
    leader, member = run.lead(*program), run.join(*program)
    member.await_text("Waiting for this node's ranks", 4 * LIMIT)
    for rank in (2, 3):
        (run.folder / f"hold_exit_{rank}").unlink()
    for command in (leader, member):
        assert (command.wait(), command.last_line()) == (1, cause)
        assert command.output().count("ending: rank 3 stopped") == command.output().count("ending: ")
        assert command.output().count("ending: ") == (event == "terminate")
        assert "`weights_only` was not set" not in command.output()


@pytest.mark.long
def test_a_trainer_learns_of_a_lost_node_without_an_exchange(run):
    program = (*IMPATIENT, GATED, "lg.LocalSGDStrategy(period=5000)")
    leader, member = run.lead(*program), run.join(*program)
    run.await_files("train_0", "train_1")
    member.send(signal.SIGKILL)
    assert leader.wait(LIMIT) == 1
    assert "RunStopped: the connection to node 1 was lost" in leader.output()
    assert torch.load(run.folder / "checkpoints/last.ckpt")["global_step"] >= 3


@pytest.mark.cases("terminal")
@pytest.mark.parametrize("kind", ["terminal", "pipe", "closed"])
def test_ranks_save_although_nobody_reads_their_output(run, kind):
    leader, output = lead_with_output(run, kind, STAGED)
    until((run.folder / "train_0").exists, look=0.05)
    output.close()
    os.kill(leader.pid, signal.SIGHUP)
    leader.join(LIMIT)
    assert (leader.exitcode, (run.folder / "saved_0").read_text()) == (128 + signal.SIGHUP, "SIGINT")


@pytest.mark.long
@pytest.mark.parametrize(
    ("node", "sent", "received"),
    [(0, "SIGHUP", "SIGINT"), (1, "SIGHUP", "SIGTERM"), (0, "SIGTERM", "SIGTERM"), (1, "SIGINT", "SIGINT")],
)
def test_all_nodes_finish_saving_after_a_signal_and_a_further_sighup(run, monkeypatch, node, sent, received):
    monkeypatch.setattr(ranks, "GRACE", 0)
    run.stack.callback(signal.signal, signal.SIGHUP, signal.signal(signal.SIGHUP, signal.SIG_DFL))  # under nohup
    run.touch("hold_save_0", "hold_save_1")
    commands = [run.lead(STAGED), run.join(STAGED)]
    run.await_files("train_0", "train_1")
    commands[node].send(signal.Signals[sent])
    run.await_files(f"save_{node}")
    commands[node].send(signal.SIGHUP)
    for k, command in enumerate(commands):
        command.await_text("Waiting for this node's ranks")
        (run.folder / f"hold_save_{k}").unlink()
    assert [commands[node].wait(), commands[1 - node].wait()] == [128 + signal.Signals[sent], 1]
    assert [(run.folder / f"saved_{k}").read_text() for k in (node, 1 - node)] == [received, ""]
    assert (run.folder / f"save_{1 - node}").read_text().startswith(f"node {node} was ended by {sent}")


@pytest.mark.long
def test_a_user_signal_reaches_the_ranks(run):
    leader = run.lead(STAGED, machines=1)
    run.await_files("train_0")
    leader.send(signal.SIGUSR1)
    assert (leader.wait(), (run.folder / "saved_0").read_text()) == (1, "SIGUSR1")


def test_a_rank_finishes_saving_after_node_0_and_its_neighbour_are_gone(run):
    run.touch("hold_save_1")
    leader, member = run.lead(*IMPATIENT, STAGED), run.join("--nproc-per-node", 2, STAGED)
    run.await_files("train_1", "train_2")
    leader.send(signal.SIGKILL)
    until(lambda: not os.path.exists(f"/proc/{(run.folder / 'load_2').read_text()}"), look=0.05)
    (run.folder / "hold_save_1").unlink()
    assert member.wait() == 1
    assert (run.folder / "saved_1").read_text() == ""
    assert (run.folder / "save_1").read_text() == member.last_line() == "the connection to node 0 was lost"


@pytest.mark.cases("0")
@pytest.mark.parametrize("exporting", [0, 1])
def test_an_export_has_no_time_limit(run, exporting):
    run.touch("enough", "hold_export_0", "hold_export_1")
    commands = [start("--shutdown-timeout", 0, STAGED) for start in (run.lead, run.join)]
    run.await_files("export_0", "export_1")
    run.touch(f"fail_export_{1 - exporting}")
    commands[exporting].await_text("Waiting for this node's ranks")
    time.sleep(0.5)  # in which nothing may happen
    (run.folder / f"hold_export_{exporting}").unlink()
    assert [command.wait() for command in commands] == [1, 1]
    assert (run.folder / f"exported_{exporting}").read_text() == ""


@pytest.mark.long
def test_a_rank_that_hangs_in_training_is_killed(run):
    run.touch("hold_train_0", "hold_train_1")
    leader, _ = run.lead("--shutdown-timeout", 0.2, STAGED), run.join(STAGED)
    run.await_files("train_0", "train_1")
    run.touch("fail_train_1")
    assert leader.wait() == 1
    assert "rank 0 has not exited within 0.2 s (`--shutdown-timeout`)" in leader.output()
    assert not runs(int((run.folder / "load_0").read_text()))


@pytest.mark.cases("load-exception-False")
@pytest.mark.parametrize(
    ("phase", "fault", "helps"),
    [
        ("train", "preemption", True),
        ("train", "killed rank", True),
        ("train", "exception", False),
        ("train", "Ctrl-C", False),
        ("load", "exception", False),
        ("load", "preemption", False),
    ],
)
def test_min_replicas_is_mentioned_only_where_it_would_have_helped(run, phase, fault, helps):
    if phase == "load":
        run.touch("hold_load_1")
    leader, member = run.lead(STAGED), run.join(STAGED)
    run.await_files(f"{phase}_1")
    faults = {
        "preemption": partial(member.send, signal.SIGTERM),
        "Ctrl-C": partial(member.send, signal.SIGINT),
        "killed rank": partial(os.kill, int((run.folder / "load_1").read_text()), signal.SIGKILL),
        "exception": partial(run.touch, f"fail_{phase}_1"),
    }
    faults[fault]()
    assert leader.wait() == 1
    assert "node 1" in leader.last_line()
    assert ("min_replicas" in leader.last_line()) == helps


@pytest.mark.long
def test_an_exception_is_recognized_if_the_launcher_sees_the_exit_first(run):
    leader, member = run.lead(STAGED), run.join(STAGED)
    run.await_files("train_1")
    member.send(signal.SIGSTOP)
    run.touch("fail_train_1")
    until(lambda: not runs(int((run.folder / "load_1").read_text())), look=0.2)
    member.send(signal.SIGCONT)
    assert leader.wait() == 1
    assert leader.last_line() == "rank 1 has ended with code 3 on node 1"
