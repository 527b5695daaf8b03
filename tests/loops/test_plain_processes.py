"""Fault tolerance in a plain loop with real processes: a process group loses a rank, and with a store a rank rejoins.

These tests cover torch's default group, SIGKILL and an example, which threads cannot.
"""

import gc
import multiprocessing
import os
import runpy
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, redirect_stdout
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import Linear
from helpers.forked_ranks import run_processes
from helpers.waiting import LIMIT, until
from plain_training import RANKS, copied, made, train
from torch.distributed import TCPStore
from torch.nn.parallel import DistributedDataParallel

from lightning_gossip import Gossip
from lightning_gossip.coordination.stop import DeclaredLost
from lightning_gossip.coordination.store.server import serve_store

pytestmark = pytest.mark.forks

EXAMPLE = Path(__file__).parents[2] / "examples" / "plain_members.py"
LONG = 4 * LIMIT  # seconds for a whole training


@pytest.mark.cases("elastic")
@pytest.mark.parametrize(
    "scheme",
    [{"alpha": 0.3}, {"period": 2, "delay": 1, "outer_lr": 0.7, "outer_momentum": 0.9}],
    ids=["elastic", "outer step"],
)
def test_training_with_min_replicas_equals_training_without_it(tmp_path: Path, scheme: dict[str, Any]) -> None:
    def body(rank: int) -> Any:
        results = []
        for min_replicas in (None, 2):
            model, optimizer = made()
            with Gossip(model, **scheme, min_replicas=min_replicas) as gossip:
                train(gossip, model, optimizer, rank, 2)
                with gossip.consensus() as distance:
                    results.append((copied(model), distance))
                train(gossip, model, optimizer, rank, 1)
            results.append((copied(model), gossip.steps))
            assert gossip.members == tuple(range(RANKS))
        return results

    for consensus, replica, consensus_of_members, replica_of_member in run_processes(tmp_path, RANKS, body):
        for (expected, number), (state, other) in ((consensus, consensus_of_members), (replica, replica_of_member)):
            assert number == pytest.approx(other, rel=1e-12)
            for name, value in expected.items():
                torch.testing.assert_close(state[name], value, rtol=0, atol=1e-12)


@pytest.mark.faults
def test_other_ranks_of_a_group_continue_without_a_killed_rank(tmp_path: Path) -> None:
    """torch's default group keeps all its ranks; rank 0 hosts its store."""

    def body(rank: int) -> Any:
        model, optimizer = made()
        with Gossip(model, min_replicas=2) as gossip:
            train(gossip, model, optimizer, rank, 1)
            if rank == 2:
                torch.save(("returned", None), tmp_path / "process_2.pt")
                os.kill(os.getpid(), signal.SIGKILL)
            train(gossip, model, optimizer, rank, 2)
            replica = copied(model)
            gossip.adopt_consensus()
            assert dist.get_world_size() == RANKS
        return gossip.members, gossip.steps, replica, copied(model)

    ranks = [result for result in run_processes(tmp_path, RANKS, body) if result is not None]
    assert [result[:2] for result in ranks] == [((0, 1, 3), 9)] * 3
    for name in Linear().state_dict():
        mean = torch.stack([replica[name] for _, _, replica, _ in ranks]).mean(0)
        for *_, adopted in ranks:
            torch.testing.assert_close(adopted[name], mean, rtol=0, atol=1e-14)


@pytest.mark.long
@pytest.mark.faults
def test_a_killed_rank_of_the_example_rejoins(tmp_path: Path) -> None:
    """All ranks wait at their second consensus until one is killed; the run continues until three are active again."""
    (tmp_path / "tmp").mkdir()

    def of_rank(rank: int) -> Callable[[], None]:
        run = [f"--rank={rank}", f"--store=127.0.0.1:{port}", "--steps=120", "--until=3", "--min-replicas=2"]
        return lambda: run_gated(tmp_path, run)

    with Processes(tmp_path) as processes:
        store = processes.start("store", lambda: serve_store(0))
        port = int(processes.await_text("store"))
        ranks = [processes.start(f"rank_{rank}", of_rank(rank)) for rank in range(3)]
        for process in ranks:
            processes.await_file(tmp_path / f"waits_{process.pid}")
        ranks[2].kill()
        ranks[2].join(LONG)
        (tmp_path / "open").touch()
        rejoined = processes.start("rejoined", of_rank(2))
        for process in (*ranks, rejoined, store):
            process.join(LONG)
        assert [process.exitcode for process in (*ranks, rejoined, store)] == [0, 0, -signal.SIGKILL, 0, 0]
    printed = [(tmp_path / f"{name}.txt").read_text() for name in ("rank_0", "rank_1", "rejoined")]
    assert "rank 2 joins at step " in printed[2]
    assert ", ranks 0, 1\n" in printed[0]
    assert ", ranks 0, 1, 2\n" in printed[0].rpartition(", ranks 0, 1\n")[2], "rank 2 has rejoined"
    [accuracy] = {float(text.splitlines()[-1].split()[-1]) for text in printed}
    assert accuracy > 0.9
    assert not list((tmp_path / "tmp").iterdir())
    with socket.socket() as free:
        free.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        free.bind(("127.0.0.1", port))


@pytest.mark.long
@pytest.mark.faults
def test_a_replica_of_two_ranks_rejoins_after_it_has_lost_one(tmp_path: Path) -> None:
    """Its other rank gets `DeclaredLost`, and joins again with a new `Gossip`."""
    (tmp_path / "tmp").mkdir()

    def of_rank(rank: int, dies: bool = False) -> Callable[[], None]:
        def run() -> None:
            store, losses, members = TCPStore("127.0.0.1", port), 0, ()
            while not members:
                model, optimizer = made()
                layer = model.layer
                place: dict[str, Any] = {"store": store, "rank": rank, "world_size": 4, "replica_size": 2}
                try:
                    with Gossip(layer, min_replicas=1, **place) as gossip:
                        ddp = DistributedDataParallel(layer, process_group=gossip.replica_group)
                        while gossip.steps < 600:
                            with gossip.step():
                                optimizer.zero_grad()
                                ddp(torch.full((2, 3), float(rank), dtype=torch.float64)).sum().backward()
                                optimizer.step()
                            if dies and gossip.steps == 50:
                                os.kill(os.getpid(), signal.SIGKILL)
                            time.sleep(0.01)
                        gossip.adopt_consensus()
                        members = gossip.members
                except DeclaredLost:
                    losses += 1
            print(losses, members, *(value.sum().item() for value in model.state_dict().values()))

        return run

    with Processes(tmp_path) as processes:
        store = processes.start("store", lambda: serve_store(0))
        port = int(processes.await_text("store"))
        ranks = [processes.start(f"rank_{rank}", of_rank(rank, dies=rank == 3)) for rank in range(4)]
        ranks[3].join(LONG)
        again = processes.start("again", of_rank(3))
        for process in (*ranks[:3], again, store):
            process.join(LONG)
            assert process.exitcode == 0
    printed = [(tmp_path / f"{name}.txt").read_text().split(" ", 1) for name in ("rank_0", "rank_1", "rank_2", "again")]
    assert [losses for losses, _ in printed] == ["0", "0", "1", "0"]
    assert {result for _, result in printed} == {printed[0][1]}
    assert printed[0][1].startswith("(0, 1, 2, 3) ")


def run_gated(folder: Path, arguments: list[str]) -> None:
    """Run the example, which waits at its second consensus until the file ``open`` exists."""
    consensus = Gossip.consensus

    @contextmanager
    def gated(gossip: Gossip) -> Iterator[float]:
        if gossip.steps == 80:
            (folder / f"waits_{os.getpid()}").touch()
            until((folder / "open").exists, LONG)
        with consensus(gossip) as distance:
            yield distance

    vars(sys)["argv"] = [str(EXAMPLE), *arguments]
    sys.path.insert(0, str(EXAMPLE.parent))
    gate: Any = Gossip
    gate.consensus = gated
    runpy.run_path(str(EXAMPLE), run_name="__main__")


class Processes(AbstractContextManager["Processes"]):
    """Forks of the test process, each with its output in a file; all are ended on exit."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ending = ExitStack()
        self._context = multiprocessing.get_context("fork")

    def start(self, name: str, body: Callable[[], object]) -> BaseProcess:
        def become() -> None:
            torch.set_num_threads(1)
            os.environ["TMPDIR"] = str(self._folder / "tmp")
            tempfile.tempdir = None
            with open(self._folder / f"{name}.txt", "w", buffering=1) as file, redirect_stdout(file):
                body()

        gc.collect()  # or it would destroy objects of earlier tests, whose threads it does not have
        process = self._context.Process(target=become)
        process.start()
        self._ending.callback(process.join, LONG)
        self._ending.callback(process.kill)
        return process

    def await_file(self, path: Path) -> None:
        until(path.exists, LONG)

    def await_text(self, name: str) -> str:
        path = self._folder / f"{name}.txt"
        until(lambda: path.exists() and path.read_text().endswith("\n"), LONG)
        return path.read_text()

    def __exit__(self, *error: object) -> None:
        self._ending.close()
