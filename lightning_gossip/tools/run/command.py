"""The arguments of ``lightning-gossip run``, and its exit status."""

import asyncio
import os
import secrets
import shlex
import shutil
import socket
import sys
import sysconfig
from argparse import Namespace
from collections.abc import Callable
from functools import partial
from importlib.metadata import entry_points
from ssl import SSLContext

import torch

from lightning_gossip.arguments import MOST_PROCESSES, check_integer, check_seconds
from lightning_gossip.host.addresses import family_of
from lightning_gossip.host.open_files import raise_limit
from lightning_gossip.tools.run.direct import parse_advertised
from lightning_gossip.tools.run.keys import context_of
from lightning_gossip.tools.run.launcher import Launcher
from lightning_gossip.tools.run.messages import tell
from lightning_gossip.tools.run.output import tolerate_closed_output
from lightning_gossip.tools.run.relay import Relay
from lightning_gossip.tools.run.streams import dial, dial_within, spawn

JOIN = "LIGHTNING_GOSSIP_JOIN"
"""Environment variable with ``SECRET@HOST:PORT``; other users of a node could read an argument."""

_SHARED = ("nproc_per_node", "wait", "timeout", "shutdown_timeout")
"""Options that each node reads for itself. The join command repeats those that node 0 was given."""


def run(job: Namespace, default_of: Callable[[str], object] = lambda name: None) -> int:
    """Run the command with these arguments, and return its exit status; ``default_of`` returns an option's default."""
    tolerate_closed_output()
    secret, _, job.place = os.environ.pop(JOIN, "").partition("@")  # ranks do not inherit it
    raise_limit(sys.maxsize)  # the relay has two sockets for each pair of ranks
    try:
        if secret and len(secret) < 32:
            raise ValueError(f"the secret in {JOIN} needs 32 characters, got {len(secret)}. Use `openssl rand -hex 16`")
        shared = [name for name in _SHARED if getattr(job, name) != default_of(name)]
        _complete(job)
        launcher = _join(job, secret) if job.nnodes is None else _lead(job, secret, shared)
    except (OSError, ValueError) as error:
        tell(str(error))
        return 1
    if launcher.cause:
        tell(launcher.cause)
    return 128 + launcher.signal if launcher.signal else int(bool(launcher.cause))


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"


def _complete(job: Namespace) -> None:
    """Check the arguments that all nodes have, and add what follows from them."""
    job.words = job.program = ["-m"] * job.module + job.program
    if job.words[0] == "check":
        job.program, job.nproc_per_node = ["-m", "lightning_gossip", *job.words], 1
    elif not (job.module or os.path.isfile(job.words[0])):
        job.program = [_console_script(job.words[0]), *job.words[1:]]
    ranks = max(1, torch.cuda.device_count()) if job.nproc_per_node is None else job.nproc_per_node
    job.nproc_per_node = check_integer("--nproc-per-node", ranks, low=1, limit=MOST_PROCESSES)
    check_seconds("--wait", job.wait)
    check_seconds("--timeout", job.timeout, low=5, open_low=False)
    check_seconds("--shutdown-timeout", job.shutdown_timeout, open_low=False)
    if job.advertise is not None:
        if not job.direct or job.nnodes is not None:
            raise ValueError("`--advertise` needs `--direct`, and is not for node 0, whose address the others know")
        job.advertise = parse_advertised(job.advertise)
    if job.direct:
        check_integer("--port", job.port, low=1, high=65535)


def _console_script(name: str) -> str:
    """Return the file of a console script of this environment. Ranks run it with this process's interpreter."""
    path = shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name)
    if path and entry_points(group="console_scripts", name=name):
        return path
    hint = f". Leave out `{name}`" if name.startswith("python") else ""
    raise ValueError(f"the script must be a Python file, a Python console script or `check`, got {name!r}{hint}")


def _lead(job: Namespace, given: str, shared: list[str]) -> Launcher:
    check_integer("--nnodes", job.nnodes, low=1, high=64)
    if job.min_nodes is not None:
        check_integer("--min-nodes", job.min_nodes, low=1, high=job.nnodes)
        shared = list(dict.fromkeys(["nproc_per_node", *shared]))
    check_integer("--max-restarts", job.max_restarts, low=0)
    check_integer("--port", job.port, low=1, high=65535)
    secret = given or secrets.token_hex(16)
    both = not job.host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both else family_of(job.host)
    with socket.create_server((job.host, job.port), family=family, backlog=1024, dualstack_ipv6=both) as listener:
        options = [word for name in shared for word in (_flag(name), f"{getattr(job, name):g}")]
        command = shlex.join(["lightning-gossip", "run", *options, *["--direct"] * job.direct, *job.words])
        line = f"{JOIN}={'SECRET' if given else secret}@HOST:{job.port} {command}"
        tell(f"run this on each other node, with the address and port at which it reaches this one:\n{line}")
        tls = context_of(secret, is_server=True)
        restarts = 0
        while True:
            launcher = asyncio.run(_attempt(job, listener, tls, restarts))
            if not launcher.rejoins or restarts >= job.max_restarts:
                return launcher
            restarts += 1
            tell(f"{launcher.cause}; restarting all ranks ({restarts} of {job.max_restarts})")


async def _attempt(job: Namespace, listener: socket.socket, tls: SSLContext, restart_count: int) -> Launcher:
    """Run node 0 once. Each attempt has its own relay and store, so that ranks find nothing of the previous one."""
    relay = Relay(job, restart_count)
    spawn(relay.serve(listener, tls))
    return await Launcher(job, partial(dial_within, relay.greet), sessions=relay.sessions).run()


def _join(job: Namespace, secret: str) -> Launcher:
    host, _, port = job.place.rpartition(":")
    if host in ("", "HOST") or not (secret and port.isdecimal() and 0 < int(port) < 65536):
        raise ValueError(f"give node 0 `--nnodes`, and the others {JOIN}=SECRET@HOST:PORT with its address")
    if job.min_nodes is not None or job.max_restarts:
        tell("warning: `--min-nodes` and `--max-restarts` are ignored here. Those of node 0 apply to all")
    job.client_tls = context_of(secret, is_server=False)
    job.server_tls = context_of(secret, is_server=True) if job.direct else None
    connect = partial(dial, host.strip("[]"), int(port), job.timeout, job.client_tls)
    launcher = asyncio.run(Launcher(job, connect).run())
    while launcher.rejoins:
        tell(f"{launcher.cause}; reconnecting")
        launcher = asyncio.run(Launcher(job, connect, before=launcher).run())
    return launcher
