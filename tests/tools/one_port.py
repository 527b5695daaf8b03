"""Launchers of ``lightning-gossip run`` as forks of the test process; their ranks are new processes."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import sys
from pathlib import Path

from environments import LEAN
from waiting import until

from lightning_gossip.__main__ import main

JOIN, SECRET = "LIGHTNING_GOSSIP_JOIN", "5f1d7c0a9b3e4d6f8a2c1e0b7d9f3a64"
PROGRAMS = Path(__file__).parents[1] / "programs"
PLAIN, FIT = PROGRAMS / "plain_rank.py", PROGRAMS / "one_port_fit.py"

LOOP = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
from lightning_gossip import LocalSGD
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
with LocalSGD(model, period=2) as replicas:
    for _ in range(4):
        with replicas.step():
            optimizer.zero_grad()
            (-(dist.get_rank() + 1) * model.weight.sum()).backward()
            optimizer.step()
    replicas.adopt_consensus()
print("weight", model.weight.item())
"""


def fork_here(function):
    gc.collect()
    process = multiprocessing.get_context("fork").Process(target=lambda: sys.exit(function()))
    process.start()
    return process


class Command:
    """The command with ``arguments``, in ``folder``; ``fork`` starts the process that calls a function."""

    def __init__(self, folder, arguments, join="", fork=fork_here, environment=LEAN):
        folder.mkdir(exist_ok=True)
        self._file = folder / f"output_{len(list(folder.glob('output_*')))}"
        self._file.touch()

        def command():
            sys.stdout = sys.stderr = self._file.open("a", buffering=1)
            os.dup2(sys.stdout.fileno(), 1)
            os.dup2(sys.stdout.fileno(), 2)
            os.chdir(folder)
            os.environ.update(environment | {JOIN: join})
            return main(["run", *map(str, arguments)])

        self.process = fork(command)

    def output(self):
        return self._file.read_text(errors="replace")

    def last_line(self):
        return self.output().splitlines()[-1].removeprefix("lightning-gossip run: ")

    def await_text(self, text, seconds=30):
        try:
            until(lambda: text in self.output() or not self.process.is_alive(), seconds, look=0.02)
        finally:
            assert text in self.output(), self.output()

    def send(self, number):
        os.kill(self.process.pid, number)

    def wait(self, seconds=60):
        self.process.join(seconds)
        assert self.process.exitcode is not None, self.output()
        return self.process.exitcode

    def close(self):
        if self.process.is_alive():
            self.send(signal.SIGKILL)
        self.process.join()
        print(f"--- {self._file}\n{self.output()}")
