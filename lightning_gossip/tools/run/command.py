"""The arguments of ``lightning-gossip run``, and its exit status."""

from __future__ import annotations

import asyncio
import os
import secrets
import shlex
import socket
from argparse import Namespace
from functools import partial

import torch

from lightning_gossip.arguments import check_integer, check_number
from lightning_gossip.host.addresses import family_of
from lightning_gossip.tools.run.keys import context_of
from lightning_gossip.tools.run.launcher import LOST, Launcher, tell
from lightning_gossip.tools.run.relay import Relay
from lightning_gossip.tools.run.streams import dial, dial_within, spawn

JOIN = "LIGHTNING_GOSSIP_JOIN"
"""Environment variable with ``SECRET@HOST:PORT``; other users of a machine could read an argument."""


def run(job: Namespace) -> int:
    """Run the command with these arguments, and return its exit status."""
    import resource  # Windows has none

    secret, _, job.place = os.environ.pop(JOIN, "").partition("@")  # ranks do not inherit it
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # the relay has two sockets for each pair of ranks
    try:
        if secret and len(secret) < 32:
            raise ValueError(f"the secret in {JOIN} needs 32 characters, got {len(secret)}. Use `openssl rand -hex 16`")
        _complete(job)
        launcher = _join(job, secret) if job.machines is None else asyncio.run(_lead(job, secret))
    except (OSError, ValueError) as error:
        tell(str(error))
        return 1
    if launcher.cause:
        tell(launcher.cause)
    return 128 + launcher.signal if launcher.signal else int(bool(launcher.cause))


def _complete(job: Namespace) -> None:
    """Check the arguments that all machines have, and add what follows from them."""
    job.words = job.program = ["-m"] * job.module + job.program
    if job.words[0] == "check":
        job.program, job.ranks = ["-m", "lightning_gossip", *job.words], 1
    elif not (job.module or os.path.isfile(job.words[0])):
        raise ValueError(f"the program must be a Python file or `check`, got {job.words[0]!r}")
    job.ranks = check_integer("--ranks", max(1, torch.cuda.device_count()) if job.ranks is None else job.ranks, low=1)
    check_number("--wait", job.wait, low=0, open_low=True)
    check_number("--timeout", job.timeout, low=5)


async def _lead(job: Namespace, given: str) -> Launcher:
    check_integer("--machines", job.machines, low=1, high=64)
    check_integer("--port", job.port, low=1, high=65535)
    secret, both = given or secrets.token_hex(16), not job.host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both else family_of(job.host)
    with socket.create_server((job.host, job.port), family=family, backlog=1024, dualstack_ipv6=both) as listener:
        spawn((relay := Relay(job)).serve(listener, context_of(secret, is_server=True)))
        line = f"{JOIN}={'SECRET' if given else secret}@HOST:{job.port} lightning-gossip run {shlex.join(job.words)}"
        tell(f"run this on each other machine, with the address and port at which it reaches this one:\n{line}")
        return await Launcher(job, partial(dial_within, relay.greet)).run()


def _join(job: Namespace, secret: str) -> Launcher:
    host, _, port = job.place.rpartition(":")
    if host in ("", "HOST") or not (secret and port.isdecimal() and 0 < int(port) < 65536):
        raise ValueError(f"give machine 0 `--machines`, and the others {JOIN}=SECRET@HOST:PORT with its address")
    connect = partial(dial, host.strip("[]"), int(port), job.timeout, context_of(secret, is_server=False))
    launcher = asyncio.run(Launcher(job, connect).run())
    while launcher.cause == LOST and not launcher.signal:
        tell(f"{LOST}; dialing again")
        launcher = asyncio.run(Launcher(job, connect, before=launcher).run())
    return launcher
