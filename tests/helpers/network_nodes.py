"""Nodes as network namespaces, with processes that are forks of the test process; and a training for them."""

import ctypes
import gc
import multiprocessing
import os
import socket
import sys
import time
import traceback
from datetime import timedelta

import lightning.pytorch as pl
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.shared.namespaces import Network, NetworkUnavailable, check_requirements
from benchmarks.shared.process_numbers import ProcessNumbers, mount_own_proc
from helpers.forked_ranks import set_launch_variables
from helpers.schemes import SCHEMES
from helpers.waiting import LIMIT, until
from lightning_gossip.host import process_id


def over_links(name, **options):
    """Return a scheme's strategy without shared memory, which would get past the links between namespaces."""
    scheme = SCHEMES[name]
    unshared = {"shared_memory": False} if scheme.kind.endswith("Gossip") else {}
    return scheme.strategy(**{"start_method": "popen"} | unshared | options)


_OWN_HOST_NAME = 0x04000000  # CLONE_NEWUTS
_OF_OTHER_RUNS = ("GLOO_SOCKET_IFNAME", "MASTER_ADDR", "MASTER_PORT", "NODE_RANK", "LOCAL_RANK", "WORLD_SIZE", "RANK")


class Machines(Network):
    """A network that skips the test where it cannot be created, or one of the programs in ``needs`` is missing.

    The forks of each node have their own process numbers.
    """

    def __init__(self, count, folder, needs=()):
        try:
            check_requirements(*needs)
        except NetworkUnavailable as error:
            pytest.skip(str(error))
        super().__init__(count)
        self.folder = folder
        self.forks = []
        self._numbers = ProcessNumbers()

    def close(self):
        super().close()
        self._numbers.close()
        for process in self.forks:
            process.join(LIMIT)

    def fork(self, machine, function, host_name="127.0.1.1", **environment):
        """Call ``function`` on a node whose name is the address ``host_name``; its result is the exit code."""
        printed = self.folder / f"printed_{len(self.forks)}"

        def become():
            self.enter(machine)
            mount_own_proc()
            process_id._host.cache_clear()  # the test process may have named its own node
            assert ctypes.CDLL(None).unshare(_OWN_HOST_NAME) == 0
            socket.sethostname(host_name)
            for name in _OF_OTHER_RUNS:
                os.environ.pop(name, None)
            set_launch_variables(**environment)
            torch.set_num_threads(1)
            # it stands for a new process, which may fork ranks although an earlier test has asked for CUDA
            torch.cuda._is_in_bad_fork = lambda: False
            sys.stdout = sys.stderr = printed.open("w", buffering=1)
            try:
                sys.exit(function())
            except Exception, KeyboardInterrupt:  # noqa: BLE001 - the test reads it
                sys.exit(traceback.format_exc())

        gc.collect()
        process = multiprocessing.get_context("fork").Process(target=become)
        with self._numbers.of(machine):
            process.start()
        process.printed = printed.read_text
        self.forks.append(process)
        return process

    def nodes(self, function, machines, **environment):
        """Start a node of a run on each of ``nodes``; the main address is that of node 0."""
        environment = {"MASTER_ADDR": self.address(0), "MASTER_PORT": "29500"} | environment
        return [self.fork(machine, function, NODE_RANK=str(k), **environment) for k, machine in enumerate(machines)]

    def await_training(self, ranks):
        def all_train():
            assert all(process.is_alive() for process in self.forks), [process.printed() for process in self.forks]
            return len(list(self.folder.glob("training_*"))) == ranks

        until(all_train, look=0.1)

    def listening(self, machine):
        """Return the addresses of all listening ports of a node."""
        return {row.split()[3].rpartition(":")[0] for row in self.run(machine, "ss -Hltn").splitlines()}

    def exit_codes(self, processes, seconds=LIMIT):
        """Return the exit codes after at most ``seconds``; None for a process that still runs."""
        deadline = time.monotonic() + seconds
        while any(process.is_alive() for process in processes) and time.monotonic() < deadline:
            time.sleep(0.05)
        return [process.exitcode for process in processes]

    def finish(self, processes, seconds=LIMIT):
        """Let the training end, and check that it does."""
        (self.folder / "enough").touch()
        codes = self.exit_codes(processes, seconds)
        assert codes == [0] * len(processes), "\n".join(process.printed() for process in processes)


class Drift(pl.LightningModule):
    """Each step adds rank + 1 to all parameters, so that their sum over the replicas is known."""

    def __init__(self, folder, size):
        super().__init__()
        self.folder = folder
        self.weight = nn.Parameter(torch.zeros(size, dtype=torch.float64))
        self.added = 0

    def training_step(self, batch, batch_idx):
        self.added += self.global_rank + 1
        changes = self.trainer.strategy.changes
        if self.global_step >= 4 and (not changes or changes[-1].kind == "joined"):
            (self.folder / f"training_{self.global_rank}").touch()
        if not (self.folder / "enough").exists():
            time.sleep(0.1)
        elif self.global_step >= 4:
            self.trainer.should_stop = True
        return -(self.global_rank + 1) * self.weight.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)

    def on_train_end(self):
        self.changes = [change.kind for change in self.trainer.strategy.changes]

    def on_fit_end(self):
        result = {"weight": self.weight.detach(), "added": self.added, "changes": self.changes}
        torch.save(result, self.folder / f"result_{self.global_rank}.pt")


def training(folder, strategy, nodes=1, devices=1, size=8, timeout=2 * LIMIT, **options):
    """Return a function that trains until the file "enough" exists."""

    def train():
        trainer = pl.Trainer(
            accelerator="cpu",
            devices=devices,
            num_nodes=nodes,
            strategy=over_links(strategy, timeout=timedelta(seconds=timeout), **options),
            max_epochs=1,
            barebones=True,
        )
        trainer.fit(Drift(folder, size), DataLoader(range(12_000)))

    return train
