"""Ranks on nodes with their own process numbers, started as SLURM does: dead processes, strangers, addresses."""

import logging
import os
import signal
import time
from contextlib import nullcontext
from datetime import timedelta
from functools import partial

import pytest
import torch
import torch.distributed as dist
from helpers.network_nodes import Machines, training
from helpers.waiting import SOON, until
from torch import nn

from lightning_gossip import Gossip
from lightning_gossip.__main__ import main
from lightning_gossip.coordination.store import identity
from lightning_gossip.coordination.store.server import VARIABLE

pytestmark = [pytest.mark.forks, pytest.mark.faults]

NEVER = timedelta(hours=1)  # not a hang guard
"""A `lost_after` by which no test can notice a loss."""


def task(job, rank, tasks_of_nodes):
    """Return the variables that srun gives a task."""
    places = [(node, local) for node, tasks in enumerate(tasks_of_nodes) for local in range(tasks)]
    variables = {"JOB_ID": job, "JOB_NAME": "train", "PROCID": rank, "NNODES": len(tasks_of_nodes)}
    variables |= {"NTASKS": len(places), "STEP_NUM_TASKS": len(places), "NTASKS_PER_NODE": max(tasks_of_nodes)}
    variables |= {"NODEID": places[rank][0], "LOCALID": places[rank][1]}
    variables["STEP_TASKS_PER_NODE"] = ",".join(map(str, tasks_of_nodes))
    return {f"SLURM_{name}": str(value) for name, value in variables.items()}


def start_store(machines, *arguments):
    """Return the store, and the variables that lead to it."""
    store = machines.fork(0, partial(main, ["store", "--host", machines.address(0), *arguments]))
    until(partial(machines.listening, 0), look=0.1)
    return store, {"MASTER_ADDR": machines.address(0), "MASTER_PORT": "29500", VARIABLE: "True"}


def start_job(machines, strategy, found):
    train = training(machines.folder, strategy, nodes=2, min_replicas=1, lost_after=NEVER)
    ranks = [machines.fork(k, train, **found, **task(17, k, (1, 1))) for k in range(2)]
    machines.await_training(2)
    return train, ranks


def changes_of_rank_zero(machines):
    return torch.load(machines.folder / "result_0.pt")["changes"]


@pytest.mark.cases("local sgd, every step")
@pytest.mark.parametrize("strategy", ["local sgd, every step", "elastic", "asynchronous", "downpour, every step"])
def test_a_killed_process_is_noticed_without_waiting_for_silence(tmp_path, strategy):
    with Machines(2, tmp_path) as machines:
        _, ranks = start_job(machines, strategy, start_store(machines)[1])
        ranks[1].kill()
        machines.finish(ranks[:1], SOON)
    assert changes_of_rank_zero(machines) == ["lost"]


@pytest.mark.long
@pytest.mark.parametrize("fault", ["stopped", "cut off", "rejected", "reset"])
def test_a_living_process_is_not_declared_dead(tmp_path, fault):
    """Connections that are refused, or closed, are no proof by themselves."""
    with Machines(2, tmp_path, needs=("nft",) if fault == "rejected" else ()) as machines:
        _, ranks = start_job(machines, "asynchronous", start_store(machines)[1])
        if fault == "stopped":
            os.kill(ranks[1].pid, signal.SIGSTOP)
        elif fault == "cut off":
            machines.set_link(1, up=False)
        elif fault == "rejected":
            rule = "add chain ip wall in { type filter hook input priority 0; }; add rule ip wall in tcp flags syn"
            machines.run(1, f"nft 'add table ip wall; {rule} reject with tcp reset'")
        else:
            # Only rank 0 gets resets. Rank 1's sockets are destroyed, which gloo survives only if no message waits.
            os.kill(ranks[0].pid, signal.SIGSTOP)
            time.sleep(0.5)
            machines.run(1, "ss -Kt state established not dport 29500")
            os.kill(ranks[0].pid, signal.SIGCONT)
        time.sleep(2)
        os.kill(ranks[1].pid, signal.SIGCONT)
        machines.set_link(1, up=True)
        if fault == "rejected":
            machines.run(1, "nft flush ruleset")
        machines.finish(ranks)
    assert changes_of_rank_zero(machines) == []


@pytest.mark.long
def test_another_job_gets_a_lost_rank_only_if_it_names_the_run(tmp_path):
    with Machines(2, tmp_path) as machines:
        _, found = start_store(machines)
        train, ranks = start_job(machines, "elastic", found)
        ranks[1].kill()
        ranks[1].join()
        stranger = machines.fork(1, train, **found, **task(18, 1, (1, 1)))
        assert machines.exit_codes([stranger], SOON) == [1]
        assert "belongs to the run '17', but this process to '18'" in stranger.printed()

        (tmp_path / "training_1").unlink()
        place = {"LIGHTNING_GOSSIP_RUN": "17", "RANK": "1", "WORLD_SIZE": "2"}
        later = machines.fork(1, train, **found, **task(19, 0, (1,)), **place)
        until(lambda: (tmp_path / "training_1").exists() or not later.is_alive())
        machines.finish([ranks[0], later])
    assert changes_of_rank_zero(machines) == ["lost", "joining", "joined"]


@pytest.mark.long
def test_a_run_without_min_replicas_refuses_another_job(tmp_path):
    with Machines(2, tmp_path) as machines:
        train, found = (
            training(tmp_path, "elastic", nodes=2),
            {"MASTER_ADDR": machines.address(0), "MASTER_PORT": "295"},
        )
        ranks = [machines.fork(k, train, **found, **task(17, k, (1, 1))) for k in range(2)]
        machines.await_training(2)
        stranger = machines.fork(1, train, **found, **task(18, 1, (1, 1)))
        assert machines.exit_codes([stranger], SOON) == [1]
        assert "belongs to the run '17'" in stranger.printed()
        machines.finish(ranks)


def test_a_store_that_is_given_a_run_refuses_the_loop_of_another(tmp_path):
    def loop():
        Gossip(nn.Linear(2, 2), store=dist.TCPStore("localhost", 29500), rank=0, world_size=1, min_replicas=1).close()

    with Machines(2, tmp_path) as machines:
        machines.fork(0, partial(main, ["store"]), LIGHTNING_GOSSIP_RUN="first")
        until(partial(machines.listening, 0), look=0.1)
        stranger = machines.fork(0, loop, LIGHTNING_GOSSIP_RUN="second")
        assert machines.exit_codes([stranger], SOON) == [1]
        assert "belongs to the run 'first', but this process to 'second'" in stranger.printed()


@pytest.mark.parametrize(
    ("first", "is_admitted"),
    [(task(17, 0, (1, 1)), True), ({"LIGHTNING_GOSSIP_RUN": "17"}, False)],
    ids=["job", "given"],
)
def test_only_a_given_name_keeps_out_a_process_without_one(monkeypatch, first, is_admitted):
    """Earlier versions let a process from a shell replace a job's lost rank."""
    store = dist.HashStore()
    with monkeypatch.context() as patch:
        for name, value in first.items():
            patch.setenv(name, value)
        identity.enter(store, identity.run_name(2))
    with nullcontext() if is_admitted else pytest.raises(RuntimeError, match="belongs to the run '17'"):
        identity.enter(store, identity.run_name(2))


def test_jobs_that_each_start_a_part_of_the_ranks_need_no_name(tmp_path):
    with Machines(2, tmp_path) as machines:
        _, found = start_store(machines)
        train = training(tmp_path, "elastic", nodes=2, min_replicas=1)
        shells = [task(17 + k, 0, (1,)) | {"SLURM_JOB_NAME": "bash", "LOCAL_RANK": "0"} for k in range(2)]
        ranks = [machines.fork(k, train, **found, **shells[k], NODE_RANK=str(k)) for k in range(2)]
        machines.await_training(2)
        machines.finish(ranks)


@pytest.mark.long
def test_a_store_that_stays_answers_a_rank_that_starts_after_the_end(tmp_path):
    with Machines(2, tmp_path) as machines:
        store, found = start_store(machines, "--stay")
        train, ranks = start_job(machines, "elastic", found)
        ranks[1].kill()
        machines.finish(ranks[:1])
        assert machines.exit_codes([store], 5) == [None]  # not a hang guard
        machines.finish([machines.fork(1, train, **found, **task(17, 1, (1, 1)))], SOON)
        store.terminate()
        assert machines.exit_codes([store], SOON) == [143]


def test_nodes_may_have_different_numbers_of_tasks(tmp_path):
    with Machines(2, tmp_path) as machines:
        found = {"MASTER_ADDR": machines.address(0), "MASTER_PORT": "29500"}
        (tmp_path / "enough").touch()
        ranks = [
            machines.fork(node, training(tmp_path, "elastic", 2, devices), **found, **task(17, rank, (2, 1)))
            for rank, (node, devices) in enumerate([(0, 2), (0, 2), (1, 1)])
        ]
        machines.finish(ranks, SOON)
    assert len({torch.load(tmp_path / f"result_{rank}.pt")["weight"].sum().item() for rank in range(3)}) == 1


@pytest.mark.cases("None")
@pytest.mark.parametrize("min_replicas", [None, 1])
def test_a_main_machine_that_finds_loopback_for_its_name_uses_its_only_interface(tmp_path, min_replicas):
    with Machines(2, tmp_path) as machines:
        train = training(tmp_path, "elastic", nodes=2, min_replicas=min_replicas)
        mains = enumerate(["127.0.1.1", machines.address(0)])
        nodes = [machines.fork(k, train, NODE_RANK=str(k), MASTER_ADDR=main, MASTER_PORT="29500") for k, main in mains]
        machines.finish(nodes, SOON)


@pytest.mark.parametrize("program", ["store", "training"])
def test_a_main_address_that_no_other_machine_reaches_is_named_at_once(tmp_path, program):
    def with_log():
        logging.getLogger("lightning_gossip").addHandler(logging.StreamHandler())
        return main(["store", "--host", "127.0.1.1"]) if program == "store" else training(tmp_path, "elastic", 2)()

    with Machines(2, tmp_path) as machines:
        machines.run(0, "ip link add eth1 type veth; ip address add 10.78.0.1/24 dev eth1")
        process = machines.fork(0, with_log, NODE_RANK="0", MASTER_ADDR="127.0.1.1", MASTER_PORT="29500")
        until(lambda: (tmp_path / "printed_0").exists() and "no other node reaches" in process.printed())


def test_the_store_outlasts_ranks_that_get_sigterm_with_it(tmp_path, capfd):
    with Machines(2, tmp_path) as machines:
        store, found = start_store(machines)
        _, ranks = start_job(machines, "elastic", found)
        for process in (store, *ranks):
            process.terminate()
        assert machines.exit_codes([*ranks, store], SOON) == [143] * 3
    assert "TCPStore" not in capfd.readouterr().err
