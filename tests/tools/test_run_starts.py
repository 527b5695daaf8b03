"""What ``lightning-gossip run`` starts, when it lets training begin, and what it restarts."""

import os
import re
import sys
import time

import pytest
import torch
from helpers.doc_pages import FENCE, ROOT
from helpers.environments import LEAN
from helpers.waiting import LIMIT
from one_port import GATED, JOIN, LOOP, PLAIN, SECRET, STAGED, launchers

from lightning_gossip.__main__ import main

pytestmark = [pytest.mark.processes, pytest.mark.linux]

run = pytest.fixture(launchers, name="run")


def finish_with_equal_models(run, *commands):
    run.touch("enough")
    assert [command.wait(LIMIT) for command in commands] == [0] * len(commands)
    assert torch.load(run.folder / "exported_0") == torch.load(run.folder / "exported_1")


# -- programs and their environment -----------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("nodes", [1, 3])
def test_the_script_of_the_readme_trains_on_any_number_of_nodes(run, nodes):
    blocks = (block["body"] for block in FENCE.finditer((ROOT / "README.md").read_text()))
    (run.folder / "train.py").write_text(next(block for block in blocks if "class Regression" in block))
    commands = [run.lead("train.py", machines=nodes), *(run.join("train.py") for _ in range(1, nodes))]
    for command in commands:
        assert command.wait(2 * LIMIT) == 0
    weights = re.findall(r"\d\.\d*", commands[0].output().rpartition("tensor([[")[2].partition("]]")[0])
    assert list(map(float, weights)) == pytest.approx([1] * 8, abs=0.01)


@pytest.mark.long
def test_a_trainer_without_a_strategy_is_warned_when_it_starts(run):
    commands = [run.lead(GATED, "'auto'"), run.join(GATED, "'auto'")]
    run.await_files("train_0", "train_1")
    assert [command.output().count("has no distributed strategy") for command in commands] == [1, 1]
    run.finish(*commands)


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.cases("2")
def test_ranks_that_never_connect_get_a_warning(run, ranks):
    run.touch("alone.py")
    assert (leader := run.lead("--nproc-per-node", ranks, "alone.py", machines=1)).wait() == 0
    assert ("without connecting to the other ranks" in leader.output()) == (ranks > 1)


@pytest.mark.parametrize(("ranks", "given", "threads"), [(2, None, "4"), (2, "7", "7"), (1, None, None)])
@pytest.mark.cases("2-None-4")
def test_ranks_share_the_cores_and_get_the_rest_of_torchruns_variables(run, monkeypatch, ranks, given, threads):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(9))
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    arguments = ("--nnodes", 1, "--host", "127.0.0.1", "--port", run.port, "--nproc-per-node", ranks, PLAIN)
    leader = run.start(*arguments, join="", environment={"OMP_NUM_THREADS": given} if given else {})
    environment = run.ranks(ranks)[-1]["environment"]
    assert environment.get("OMP_NUM_THREADS") == threads
    names = ("ROLE_NAME", "ROLE_RANK", "ROLE_WORLD_SIZE", "TORCHELASTIC_MAX_RESTARTS")
    assert [environment.get(name) for name in names] == ["default", str(ranks - 1), str(ranks), "0"]
    assert "TORCH_NCCL_ASYNC_ERROR_HANDLING" in environment
    run.finish(leader)


def test_a_console_script_is_found_on_the_path(run, monkeypatch):
    (folder := run.folder / "bin").mkdir()
    (script := folder / "my-trainer").write_text(f"#!{sys.executable}\n{PLAIN.read_text()}")
    script.chmod(0o755)
    (installed := folder / "my_trainer-1.0.dist-info").mkdir()
    (installed / "METADATA").write_text("Name: my-trainer\nVersion: 1.0\n")
    (installed / "entry_points.txt").write_text("[console_scripts]\nmy-trainer = my_trainer:main\n")
    monkeypatch.setitem(LEAN, "PYTHONPATH", f"{folder}{os.pathsep}{LEAN['PYTHONPATH']}")
    monkeypatch.syspath_prepend(folder)
    monkeypatch.setitem(LEAN, "PATH", f"{folder}{os.pathsep}{os.environ['PATH']}")
    leader = run.lead("my-trainer", "fit", "--m", 3, machines=1)
    assert run.ranks(1)[0]["argv"] == [str(script), "fit", "--m", "3"]
    assert "lightning-gossip run my-trainer fit --m 3\n" in leader.output()
    run.finish(leader)


@pytest.mark.parametrize(
    ("given", "printed"),
    [
        ("--timeout 900 --nproc-per-node 2 --wait 60", "--nproc-per-node 2 --wait 60 --timeout 900"),
        ("--min-nodes 2 --max-restarts 1 --shutdown-timeout 7.5", "--nproc-per-node 1 --shutdown-timeout 7.5"),
    ],
    ids=["timeouts", "late nodes"],
)
def test_the_join_command_has_the_options_that_each_node_needs(run, monkeypatch, given, printed):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    leader = run.lead(*given.split(), "-m", "train", "a b", machines=3)
    assert leader.join_command() == f"{JOIN}=SECRET@HOST:{run.port} lightning-gossip run {printed} -m train 'a b'"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--min-nodes", 3], "`--min-nodes` must be"),
        (["--min-nodes", 0], "`--min-nodes` must be"),
        (["--max-restarts", -1], "`--max-restarts` must be"),
        (["--shutdown-timeout", -1], "`--shutdown-timeout` must be"),
        (["python"], "Leave out `python`"),
        (["sh"], "a Python console script or `check`, got 'sh'"),
    ],
)
def test_bad_options_are_named(arguments, message, monkeypatch, capsys):
    monkeypatch.setenv(JOIN, SECRET)
    assert main(["run", "--host", "127.0.0.1", "--nnodes", "2", *map(str, arguments), str(PLAIN)]) == 1
    assert message in capsys.readouterr().err


# -- slow and late nodes ----------------------------------------------------------------------------------------------


@pytest.mark.long
def test_a_trainer_waits_beyond_its_timeout_for_a_node_that_loads_data(run):
    run.touch("hold_load_1")
    program = (GATED, "lg.LocalSGDStrategy(period=2, timeout=timedelta(seconds=15))")
    leader, member = run.lead(*program), run.join(*program)
    leader.await_text("(`--wait`) for node 1")
    time.sleep(18)
    (run.folder / "hold_load_1").unlink()
    finish_with_equal_models(run, leader, member)


@pytest.mark.long
def test_a_loop_waits_before_and_after_it_has_a_process_group(run):
    gate = "import os, time\nwhile os.environ['RANK'] == '1' and not os.path.exists({!r}): time.sleep(0.1)\n"
    script = gate.format("first") + LOOP.replace("with LocalSGD", gate.format("second") + "with LocalSGD")
    (run.folder / "train.py").write_text(script)
    leader, member = run.lead("train.py"), run.join("train.py")
    for goal, file in (("`init_process_group`", "first"), ("the start of training", "second")):
        leader.await_text(f"to reach {goal}")
        run.touch(file)
    run.finish(leader, member)
    assert "weight 6.0" in leader.output()


def test_a_node_that_is_too_slow_is_named_with_the_option(run):
    run.touch("hold_load_1")
    leader = run.lead("--wait", 0.5, "--nproc-per-node", 2, STAGED, machines=1)
    assert leader.wait() == 1
    assert re.match(r"node 0 \(.+\) did not reach the start of training within 0.5 s. Raise `--w", leader.last_line())


@pytest.mark.long
def test_nobody_waits_for_a_rank_that_has_exited(run):
    run.touch("nothing.py")
    leader, _ = run.lead(STAGED), run.join("nothing.py")
    assert leader.wait() == 1
    assert leader.last_line().startswith("rank 1 has exited before the start of training")


@pytest.mark.long
def test_an_elastic_run_starts_without_a_rank_that_is_too_slow(run):
    run.touch("hold_load_1")
    leader = run.lead("--wait", 0.5, "--nproc-per-node", 2, STAGED, 1, machines=1)
    run.await_files("train_0")
    (run.folder / "hold_load_1").unlink()
    run.finish(leader)
    assert {(run.folder / f"train_{rank}").read_text() for rank in range(2)} == {"restart 0 without [1]"}


@pytest.mark.long
@pytest.mark.parametrize(
    "strategy", ["ElasticGossipStrategy(period=2", "LocalSGDStrategy(period='auto'"], ids=["gossip", "rounds"]
)
def test_a_trainer_starts_with_min_machines_and_another_joins_later(run, strategy):
    program = (GATED, f"lg.{strategy}, min_replicas=1)")
    leader = run.lead("--min-nodes", 1, *program, machines=3)
    run.await_files("train_0")
    member = run.join(*program)
    leader.await_text("rank 1 joined")
    finish_with_equal_models(run, leader, member)


@pytest.mark.long
@pytest.mark.parametrize(("nodes", "least", "absent"), [(2, [], []), (3, [2], [2])], ids=["fixed", "too few replicas"])
def test_min_machines_still_waits_for_the_ranks_that_the_strategy_needs(run, nodes, least, absent):
    leader = run.lead("--min-nodes", 1, "--nproc-per-node", 1, STAGED, *least, machines=nodes)
    leader.await_text("To start earlier, set `min_replicas`")
    assert (larger := run.join("--nproc-per-node", 2, STAGED)).wait() == 1
    assert larger.last_line().endswith("Join with `--nproc-per-node 1`")
    run.finish(leader, run.join("--nproc-per-node", 1, STAGED, *least))
    assert (run.folder / "train_0").read_text() == f"restart 0 without {absent}"


# -- restarts ---------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.faults
def test_a_trainers_ranks_are_restarted_and_rejoin(run):
    program = (GATED, "lg.ElasticGossipStrategy(period=2, min_replicas=1, restarts=3)")
    commands = [run.lead(*program), run.join(*program)]
    run.await_files("train_0", "train_1")
    for rank in (1, 0):
        run.touch(f"fail_train_{rank}")
        commands[rank].await_text("restarting it (1 of 3)")
        commands[1 - rank].await_text(f"rank {rank} joined")
    finish_with_equal_models(run, *commands)


@pytest.mark.faults
@pytest.mark.cases("strategy")
@pytest.mark.parametrize("arguments", [(STAGED, 1, 1), ("--max-restarts", 1, STAGED, 1)], ids=["strategy", "option"])
def test_restarts_are_limited_and_leave_the_other_ranks_alone(run, arguments):
    run.touch("hold_train_1")
    leader = run.lead("--nproc-per-node", 2, *arguments, machines=1)
    run.await_files("train_0", "train_1")
    run.touch("fail_train_1")
    leader.await_text("restarting it (1 of 1)")
    run.await_files("train_1")
    assert [(run.folder / f"train_{rank}").read_text()[:9] for rank in range(2)] == ["restart 0", "restart 1"]
    run.touch("fail_train_1", "enough")
    assert (leader.wait(), leader.last_line()) == (1, "rank 1 has ended with code 3")
    assert (run.folder / "exported_0").read_text() == ""
    assert leader.output().count("restarting it") == 1
    assert "is not restarted" not in leader.output(), "no further restart was due"


@pytest.mark.faults
@pytest.mark.long
def test_a_failure_after_training_is_not_hidden_by_a_restart(run):
    run.touch("enough", "fail_export_0")
    assert (leader := run.lead(STAGED, 1, 3, machines=1)).wait() == 1
    assert "rank 0 is not restarted" in leader.output()


@pytest.mark.faults
@pytest.mark.long
@pytest.mark.parametrize(("failures", "status"), [(1, 0), (2, 1)])
def test_max_restarts_restarts_all_nodes(run, failures, status):
    commands = [run.lead("--max-restarts", 1, STAGED), run.join(STAGED)]
    run.await_files("train_0", "train_1")
    (run.folder / "train_0").unlink()
    run.touch("fail_train_1")
    commands[0].await_text("restarting all ranks (1 of 1)")
    run.await_files("train_0", "train_1")
    assert {(run.folder / f"train_{rank}").read_text() for rank in range(2)} == {"restart 1 without []"}
    run.touch("enough" if failures == 1 else "fail_train_0")
    assert [command.wait() for command in commands] == [status, status]
    assert not any("Traceback" in command.output() for command in commands)
