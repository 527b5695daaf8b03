"""The ranks of one machine, with torchrun's variables; torch's launcher starts, watches and ends them."""

from __future__ import annotations

import logging
import os
import signal
import sys
import time
from collections.abc import Callable

from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, start_processes

from lightning_gossip.host import forwarding

GRACE = 30
"""Seconds that ranks have to end after a signal, as under torchrun."""


def environments(network: str, machine: int, sizes: list[int], store: int) -> list[dict[str, str]]:
    """Return the variables of each rank of ``machine``, given the number of ranks of all and the store's port."""
    shared = {
        forwarding.ADDRESS: f"{network}.{machine}",
        "MASTER_ADDR": f"{network}.0",
        "MASTER_PORT": store,
        "WORLD_SIZE": sum(sizes),
        "LOCAL_WORLD_SIZE": sizes[machine],
        "GROUP_WORLD_SIZE": len(sizes),
        "GROUP_RANK": machine,
        "NODE_RANK": machine,
        "TORCHELASTIC_RUN_ID": network,
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_USE_AGENT_STORE": True,
        "GLOO_SOCKET_IFNAME": "lo",
        "NCCL_SOCKET_IFNAME": "lo",
    }
    own = [{"LOCAL_RANK": local, "RANK": sum(sizes[:machine]) + local} for local in range(sizes[machine])]
    return [{name: str(value) for name, value in (shared | each).items()} for each in own]


def run_ranks(program: list[str], variables: list[dict[str, str]], ending: Callable[[], int]) -> str:
    """Run ranks until they end, one fails, or ``ending`` returns a signal for them; return which one has failed.

    Call it in a thread. In the main one, torch would let a signal end the launcher, which ranks need until they end.
    """
    start = ("-uPc", "from lightning_gossip.host.forwarding import run_program; run_program()", *program)
    envs = dict(enumerate(variables))
    logging.getLogger("torch.distributed.elastic.multiprocessing.api").disabled = True  # the launcher tells it once
    ranks = start_processes("rank", sys.executable, dict.fromkeys(envs, start), envs, DefaultLogsSpecs(os.devnull))
    while (result := ranks.wait(0)) is None:
        if ending():
            ranks.close(signal.Signals(ending()), GRACE)
        time.sleep(0.1)
    failures = (f"rank {variables[k]['RANK']} has ended with code {f.exitcode}" for k, f in result.failures.items())
    return next(failures, "")
