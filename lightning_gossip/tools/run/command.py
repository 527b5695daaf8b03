"""The arguments of ``lightning-gossip run``, and its exit status."""

from __future__ import annotations

import argparse
import asyncio
import os
import secrets
import shlex
import socket

import torch

from lightning_gossip.arguments import check_integer, check_number
from lightning_gossip.host.addresses import family_of
from lightning_gossip.tools.run.first import First
from lightning_gossip.tools.run.joining import LOST, Joining
from lightning_gossip.tools.run.keys import context_of
from lightning_gossip.tools.run.launcher import Job, Launcher, tell

JOIN = "LIGHTNING_GOSSIP_JOIN"
"""Environment variable with ``SECRET@HOST:PORT``; other users of a machine could read an argument."""


def run(arguments: argparse.Namespace, version: str) -> int:
    """Run the command of this ``version`` of the package, and return its exit status."""
    given, _, place = os.environ.pop(JOIN, "").partition("@")  # ranks do not inherit it
    try:
        if given and len(given) < 32:
            raise ValueError(f"the secret in {JOIN} needs 32 characters, got {len(given)}. Use `openssl rand -hex 16`")
        if arguments.machines is None:
            launcher = _join(arguments, version, given, place)
        else:
            launcher = _lead(arguments, version, given)
    except (OSError, ValueError) as error:
        tell(str(error))
        return 1
    if launcher.cause:
        tell(launcher.cause)
    return 128 + launcher.signal if launcher.signal else int(bool(launcher.cause))


def _job(arguments: argparse.Namespace, version: str, secret: str, host: str, port: int) -> Job:
    program, ranks = ["-m"] * arguments.module + arguments.program, arguments.ranks
    if program[0] == "check":
        program, ranks = ["-m", "lightning_gossip", *program], 1
    elif not (arguments.module or os.path.isfile(program[0])):
        raise ValueError(f"the program must be a Python file or `check`, got {program[0]!r}")
    ranks = check_integer("--ranks", max(1, torch.cuda.device_count()) if ranks is None else ranks, low=1)
    wait = check_number("--wait", arguments.wait, low=0, open_low=True)
    timeout = check_number("--timeout", arguments.timeout, low=1, high=1e6)
    tls = {"ssl": context_of(secret, is_server=arguments.machines is not None), "ssl_shutdown_timeout": timeout}
    return Job(program, ranks, host, check_integer("the port", port, low=1, high=65535), wait, timeout, version, tls)


def _lead(arguments: argparse.Namespace, version: str, given: str) -> Launcher:
    machines, secret = check_integer("--machines", arguments.machines, low=1, high=64), given or secrets.token_hex(16)
    job = _job(arguments, version, secret, arguments.host, arguments.port)
    both = not job.host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if both else family_of(job.host)
    with socket.create_server((job.host, job.port), family=family, backlog=1024, dualstack_ipv6=both) as listener:
        program = shlex.join(["-m"] * arguments.module + arguments.program)
        tell(
            f"waiting for {machines - 1} more. Run this on each other machine, with the address and port at which it"
            f" reaches this one:\n{JOIN}={'SECRET' if given else secret}@HOST:{job.port} lightning-gossip run {program}"
        )
        asyncio.run((first := First(job, machines, listener)).run())
    return first


def _join(arguments: argparse.Namespace, version: str, secret: str, place: str) -> Launcher:
    host, _, port = place.rpartition(":")
    if not (secret and port.isdecimal()) or host in ("", "HOST"):
        raise ValueError(
            f"give the first machine `--machines`, and the others {JOIN}=SECRET@HOST:PORT with its address"
        )
    job, token, part = _job(arguments, version, secret, host.strip("[]"), int(port)), secrets.token_hex(8), None
    while True:
        asyncio.run((part := Joining(job, token, before=part)).run())
        if part.cause != LOST or part.signal:
            return part
        tell(f"{LOST}; dialing again")
