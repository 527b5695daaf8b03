"""Downpour's workers as threads that can be killed at any point."""

import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from helpers.downpour_client import Client
from helpers.threaded_shards import Shards
from helpers.waiting import LIMIT, LOST_AFTER, SOON, TIMEOUT, until
from torch import nn
from torch.distributed import HashStore

from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.rules.outer import OuterStep
from lightning_gossip.rules.push_shares import PushShares

SIZE = 6


STEPS = 10


HALVES = slice(0, 3), slice(3, 6)
"""The part of the parameters that each of two shards holds."""


BEFORE_THE_START = -1


def doubled_and_halved(monkeypatch: Any) -> dict[str, Any]:
    """Return arguments with an outer step and duplex requests, with which the server ends at the sum of all steps.

    The outer step doubles each update, and the server halves it. A pull that a worker took for training would show.
    """
    monkeypatch.setattr(PushShares, "add", lambda *_: 0.5)
    return {"reduction": "mean", "outer": OuterStep(lr=2), "n_push": 1, "n_pull": 1}


class Killed(BaseException):
    """Raised in a thread in place of SIGKILL."""


def made(rank: int, step: int) -> np.ndarray:
    return np.random.default_rng([rank, step]).normal(size=SIZE)


def sum_of(rank: int, steps: int) -> np.ndarray:
    return sum((made(rank, step) for step in range(1, steps + 1)), np.zeros(SIZE))


class Worker:
    """One rank as a thread, which trains until it ends or is killed."""

    def __init__(self, run: Run, rank: int, life: int = 0, incarnation: int = 0) -> None:
        self.run, self.rank = run, rank
        self.current_step: Callable[[], int] = lambda: 0
        self.process = f"threads|{rank}|{life}"
        fault_tolerance = FaultTolerance(1, LOST_AFTER, self.process, run.gone.__contains__)
        self.coordinator = ElasticCoordinator(
            lambda: run.store,
            rank,
            run.workers,
            TIMEOUT,
            fault_tolerance,
            incarnation,
            clock=lambda: self.current_step(),
        )
        self.client: Client = run.server.client(self, **{"n_push": 1, "n_pull": 2, **run.options})  # type: ignore[arg-type]
        self.current_step = lambda: self.client.step
        self.theta = nn.Parameter(torch.zeros(SIZE, dtype=torch.float64))
        self.final: np.ndarray | None = None
        self.error: BaseException | None = None

    def step(self) -> None:
        with torch.no_grad():
            self.theta.add_(torch.tensor(made(self.rank, self.client.step + 1)))
        self.client.end_step({"theta": self.theta})

    def start(self, state: Any = None) -> None:
        self.client.start({"theta": self.theta}, state)

    def pulled(self) -> np.ndarray:
        out = {"theta": torch.zeros(SIZE, dtype=torch.float64)}
        self.client.pulled().copy_to(out)
        return out["theta"].numpy()

    def links(self) -> list[Any]:
        return [each.link for each in self.client._links._connections] if self.client._links is not None else []

    def die(self) -> None:
        """Leave what the kernel leaves after SIGKILL: closed connections, no heartbeat, and no message."""
        self.coordinator._end_threads()
        if self.client._links is not None:
            self.client._links._closing.set()
        for link in self.links():
            link.close(seconds=1)
        self.run.gone.add(self.process)

    def live(self) -> None:
        """Train, enter a barrier, read the server's parameters, and disconnect."""
        self.start()
        while self.client.step < STEPS:
            self.run.at(self, self.client.step)
            self.step()
        self.client.finish({"theta": self.theta})
        self.coordinator.barrier("finished")
        self.final = self.pulled()
        self.coordinator.barrier("read")
        self.client.close()


class Run:
    """Workers of one run, some of which are killed at the start of a step, each in a different way."""

    def __init__(self, server: Shards, workers: int = 4, **options: Any) -> None:
        self.server, self.workers, self.options = server, workers, options
        self.store, self.gone = HashStore(), set[str]()
        self.kills: dict[int, tuple[int, Callable[[Worker], None]]] = {}
        self.body: Callable[[Worker], None] = Worker.live

    def at(self, worker: Worker, step: int) -> None:
        when, how = self.kills.get(worker.rank, (-2, None))
        if how is not None and step == when:
            how(worker)
            raise Killed

    def go(self) -> list[Worker]:
        """Run all workers; return those that were not killed."""
        all_workers = [Worker(self, rank) for rank in range(self.workers)]
        killed = []

        def run(worker: Worker) -> None:
            try:
                worker.coordinator.begin(LIMIT)
                self.at(worker, BEFORE_THE_START)
                self.body(worker)
            except Killed:
                worker.die()
                killed.append(worker)
                return
            except BaseException as error:  # noqa: BLE001 - given to the test
                worker.error = error
                worker.coordinator.leave(str(error))
                worker.client.close()
            worker.coordinator.close()

        threads = [threading.Thread(target=run, args=(worker,), daemon=True) for worker in all_workers]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(LIMIT)
            assert not thread.is_alive(), "a worker hangs"
        left = [worker for worker in all_workers if worker not in killed]
        for worker in left:
            if worker.error is not None:
                raise worker.error
        return left

    def check(self, lost: dict[int, tuple[int, int]]) -> None:
        """Run, and check that the server has all updates of survivors and the given steps of lost workers, by shard."""
        began = time.monotonic()
        left = self.go()
        assert time.monotonic() - began < SOON
        assert [worker.rank for worker in left] == [rank for rank in range(self.workers) if rank not in lost]
        expected = sum((sum_of(worker.rank, STEPS) for worker in left), np.zeros(SIZE))
        for half, (number, part) in zip(HALVES, enumerate(HALVES), strict=True):
            expected[half] += sum((sum_of(rank, steps[number])[part] for rank, steps in lost.items()), np.zeros(3))
        for worker in left:
            assert worker.client.step == STEPS
            assert worker.final is not None
            np.testing.assert_allclose(worker.final, expected, rtol=0, atol=1e-10)
        until(lambda: all(server.finished.is_set() for server in self.server.servers))
