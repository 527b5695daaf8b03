"""The ranks of one machine, with torchrun's variables; torch's launcher starts, watches and ends them."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Callable, Sequence

from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, start_processes

from lightning_gossip.host import forwarding
from lightning_gossip.tools.run.ports import address_of

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)

GRACE = 30
"""Seconds that ranks have to end after a signal, as under torchrun."""


def environments(run: str, machine: int, sizes: Sequence[int], store: int) -> list[dict[str, str]]:
    """Return the variables of each rank of ``machine``, given the number of ranks of all and the store's port."""
    shared = {
        forwarding.ADDRESS: address_of(run, machine),
        "MASTER_ADDR": address_of(run, 0),
        "MASTER_PORT": store,
        "WORLD_SIZE": sum(sizes),
        "LOCAL_WORLD_SIZE": sizes[machine],
        "GROUP_WORLD_SIZE": len(sizes),
        "GROUP_RANK": machine,
        "NODE_RANK": machine,
        "TORCHELASTIC_RUN_ID": run,
        "TORCHELASTIC_RESTART_COUNT": 0,
        "TORCHELASTIC_USE_AGENT_STORE": True,
        "GLOO_SOCKET_IFNAME": "lo",
        "NCCL_SOCKET_IFNAME": "lo",
    }
    own = [{"LOCAL_RANK": local, "RANK": sum(sizes[:machine]) + local} for local in range(sizes[machine])]
    return [{name: str(value) for name, value in (shared | each).items()} for each in own]


async def run_ranks(program: Sequence[str], variables: list[dict[str, str]], ending: Callable[[], int]) -> str:
    """Run ranks until they end, one fails, or ``ending`` returns a signal for them; return which one has failed."""
    start = ("-uPc", "from lightning_gossip.host.forwarding import run_program; run_program()", *program)
    envs, handlers = dict(enumerate(variables)), {number: signal.getsignal(number) for number in SIGNALS}
    logging.getLogger("torch.distributed.elastic.multiprocessing.api").disabled = True  # the launcher tells it once
    ranks = start_processes("rank", sys.executable, dict.fromkeys(envs, start), envs, DefaultLogsSpecs(os.devnull))
    for number, handler in handlers.items():  # torch's would end the launcher, which the ranks need until they end
        signal.signal(number, handler)
    while (result := await asyncio.to_thread(ranks.wait, 0)) is None:
        if ending():
            await asyncio.to_thread(ranks.close, signal.Signals(ending()), GRACE)
        await asyncio.sleep(0.1)
    failures = (f"rank {variables[k]['RANK']} has ended with code {f.exitcode}" for k, f in result.failures.items())
    return next(failures, "")
