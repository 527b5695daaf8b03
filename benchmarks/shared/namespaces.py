"""Links of a given rate on one node: one network namespace per rank, joined by a bridge (Linux, root, iproute2).

::

    with Network(ranks=4) as network:
        network.set_rate(200)
        network.start(0, [sys.executable, "rank.py"], env)

A rank's uplink and its downlink each pass a token bucket (``tc … tbf``) of the same rate. The bridge has its own
namespace, so the host's network is not changed and no traffic leaves it. Removing the namespaces removes everything.
They are removed however the run ends; if it was killed, the next run removes them when it starts.
"""

import contextlib
import ctypes
import itertools
import os
import re
import select
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any

INTERFACE = "eth0"
"""Name of each rank's network interface in its namespace."""

ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": INTERFACE,
    "OMP_NUM_THREADS": "1",
    "TORCH_CPP_LOG_LEVEL": "ERROR",  # it warns that these addresses have no host names
    "RUST_LOG": "error",  # torchft's manager logs every round
}
"""Environment variables of all ranks, in addition to those of torchrun."""

LATENCY_MS = 50
"""Longest time that data wait in a bucket's queue before they are dropped."""

_PREFIX = "gossip-bench"
_NAMESPACE_NAME = re.compile(rf"{_PREFIX}-(\d+)-(\d+)-[\w-]+")
_NUMBERS = itertools.count()
_SUBNET = "10.77.0"
_TOOLS = ("ip", "tc", "setpriv", "unshare")
_SIGNALS = [each for each in signal.Signals if each.name in ("SIGINT", "SIGTERM", "SIGHUP")]  # Windows lacks the last
_SETTINGS = (
    "echo cubic > /proc/sys/net/ipv4/tcp_congestion_control;"  # Linux' default; a host may have set another
    " echo 1 2> /dev/null > /proc/sys/net/ipv6/conf/all/disable_ipv6 || true"
)


class NetworkUnavailable(RuntimeError):
    """This node or this user cannot create such a network."""


@contextlib.contextmanager
def exiting() -> Iterator[None]:
    """Exit the script if the code inside fails: with status 2 if no network can be created, otherwise with 1."""
    try:
        yield
    except RuntimeError as error:
        print(error, file=sys.stderr)
        sys.exit(2 if isinstance(error, NetworkUnavailable) else 1)


class Network:
    """Namespaces for ``ranks`` ranks, and the processes started in them; a context manager.

    Args:
        ranks: the number of namespaces, from 2 to 250.

    Raises:
        ValueError: if ``ranks`` is out of range.
        NetworkUnavailable: on entering, without root, iproute2, or a kernel that supports it.
    """

    def __init__(self, ranks: int) -> None:
        if not 2 <= ranks <= 250:
            raise ValueError(f"`ranks` must be from 2 to 250, got {ranks!r}")
        self.ranks = ranks
        owner = os.getpid()
        self._stem = f"{_PREFIX}-{owner}-{_start_of(owner)}-{next(_NUMBERS)}"
        self._switch = f"{self._stem}-switch"
        self._processes: list[subprocess.Popen[bytes]] = []
        self._handlers: dict[int, Any] = {}

    def __enter__(self) -> Network:
        check_requirements()
        remove_leftovers()
        for number in _SIGNALS:
            self._handlers[number] = signal.signal(number, _leave)
        try:
            self._make()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def address(self, rank: int) -> str:
        """Return the IPv4 address of ``rank``."""
        return f"{_SUBNET}.{rank + 1}"

    def set_rate(self, megabits: float, burst: int | None = None) -> None:
        """Limit each rank's uplink and downlink to ``megabits`` · 10⁶ bits a second; 0 removes the limit.

        ``burst`` is the size of the buckets in bytes, by default :func:`burst_bytes`.
        """
        for rank in range(self.ranks):
            for namespace, device in ((self._of(rank), INTERFACE), (self._switch, f"rank{rank}")):
                bucket = ["tc", "-n", namespace, "qdisc", "replace", "dev", device, "root"]
                if megabits:
                    shape = (
                        f"rate {megabits * 1e6:.0f}bit burst {burst or burst_bytes(megabits)} latency {LATENCY_MS}ms"
                    )
                    _run(*bucket, "tbf", *shape.split())
                else:
                    _run(*bucket, "pfifo_fast")

    def delay(self, rank: int, milliseconds: float) -> None:
        """Delay both directions of the link of ``rank``; once for each rank."""
        near, far = f"near{rank}", f"far{rank}"
        script = f"""
            ip link add delay{rank} type bridge; ip link set delay{rank} up; ip link set rank{rank} master delay{rank}
            ip tuntap add {near} mode tap; ip link set {near} master delay{rank} txqueuelen 5000 up
            ip tuntap add {far} mode tap; ip link set {far} master bridge txqueuelen 5000 up
        """
        _run("ip", "netns", "exec", self._switch, "bash", "-ec", script)
        command = [sys.executable, "-I", str(Path(__file__).with_name("line.py")), near, far, str(milliseconds)]
        line = self._start(self._switch, command, os.environ, stdout=subprocess.PIPE)
        with line.stdout or contextlib.nullcontext() as output:
            if output is None or not select.select([output], [], [], 30)[0] or not output.readline():
                raise NetworkUnavailable("cannot delay packets: it needs /dev/net/tun")

    def set_link(self, rank: int, up: bool) -> None:
        """Disconnect or reconnect the link of ``rank``: data sent in between are lost, without an error."""
        _run("ip", "-n", self._switch, "link", "set", f"rank{rank}", "up" if up else "down")

    def processes(self, rank: int) -> list[int]:
        """Return the processes that run in the namespace of ``rank``."""
        return [int(pid) for pid in _run("ip", "netns", "pids", self._of(rank)).split()]

    def start(self, rank: int, command: Sequence[str], env: Mapping[str, str], **popen: Any) -> subprocess.Popen[bytes]:
        """Start a process in the namespace of ``rank``; it ends with this process, and with the network."""
        return self._start(self._of(rank), command, env, **popen)

    def _start(
        self, space: str, command: Sequence[str], env: Mapping[str, str], **popen: Any
    ) -> subprocess.Popen[bytes]:
        # a new session: Ctrl-C in a terminal only reaches this process, which ends the others in order
        wrapped = ["setpriv", "--pdeathsig", "KILL", "ip", "netns", "exec", space, *command]
        process = subprocess.Popen(wrapped, env=dict(env), start_new_session=True, **popen)
        self._processes.append(process)
        return process

    def run(self, rank: int, script: str, folder: Path | None = None) -> str:
        """Run a shell script in the namespace of ``rank``, up to its first failing command; return its output.

        With ``folder`` it runs there, and has it as ``/run``: WireGuard keeps sockets there, by an interface's name.
        """
        if folder is not None:
            script = f"cd {shlex.quote(str(folder))}; mount --no-mtab --bind . /run\n{script}"
        return _run("ip", "netns", "exec", self._of(rank), "bash", "-ec", script)

    def enter(self, rank: int) -> None:
        """Move this process, a fork of the network's owner, into the namespace of ``rank``."""
        for number, handler in self._handlers.items():
            signal.signal(number, handler)
        self._move_thread(rank)

    def call(self, rank: int, function: Callable[[], Any]) -> Any:
        """Call ``function`` in the namespace of ``rank``, where the threads and sockets that it creates stay."""
        with ThreadPoolExecutor(1, initializer=lambda: self._move_thread(rank)) as thread:
            return thread.submit(function).result()

    def _move_thread(self, rank: int) -> None:
        with open(f"/run/netns/{self._of(rank)}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
                raise NetworkUnavailable(f"cannot enter a namespace: {os.strerror(ctypes.get_errno())}")

    def stop(self, grace: float = 10.0) -> None:
        """End all started processes: SIGTERM, and after ``grace`` seconds SIGKILL."""
        running = [process for process in self._processes if process.poll() is None]
        for process in running:
            process.terminate()
        deadline = time.monotonic() + grace
        while any(process.poll() is None for process in running) and time.monotonic() < deadline:
            time.sleep(0.02)
        for process in running:
            if process.poll() is None:
                process.kill()
            process.wait()
        self._processes.clear()

    def close(self) -> None:
        """End the processes and remove the namespaces; signals are delayed until this is done."""
        blocked = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            self.stop()
            _remove(name for name in _namespaces() if name.startswith(f"{self._stem}-"))
        finally:
            for number, handler in self._handlers.items():
                signal.signal(number, handler)
            self._handlers.clear()
            signal.pthread_sigmask(signal.SIG_SETMASK, blocked)

    def _of(self, rank: int) -> str:
        return f"{self._stem}-{rank}"

    def _make(self) -> None:
        _run("ip", "netns", "add", self._switch)
        _run("ip", "-n", self._switch, "link", "add", "bridge", "type", "bridge")
        _run("ip", "-n", self._switch, "link", "set", "bridge", "up")
        for rank in range(self.ranks):
            own, port = self._of(rank), f"rank{rank}"
            _run("ip", "netns", "add", own)
            _run("ip", "netns", "exec", own, "sh", "-c", _SETTINGS)
            pair = f"link add {INTERFACE} netns {own} type veth peer name {port} netns {self._switch}"
            _run("ip", *pair.split())
            _run("ip", "-n", self._switch, "link", "set", port, "master", "bridge", "up")
            _run("ip", "-n", own, "address", "add", f"{self.address(rank)}/24", "dev", INTERFACE)
            for device in ("lo", INTERFACE):
                _run("ip", "-n", own, "link", "set", device, "up")


def burst_bytes(megabits: float) -> int:
    """Return the size of a bucket: 2 ms at its rate, but at least 128 kB.

    A segment that TCP sends at once (64 kB; a network card would split it) has to fit. Otherwise `tbf` splits it,
    and some thousand packets a second use much of this host's cores (100 ms of a core for 11 MB instead of 15).
    Timers are late by some tenths of a millisecond on a busy machine: a smaller bucket would not reach a high rate.
    After a pause, one burst passes both buckets of a link at full speed: subtract it when measuring link use.
    """
    return max(128_000, int(megabits * 1e6 / 8 * 2e-3))


def check_requirements(*programs: str) -> None:
    """Raise :class:`NetworkUnavailable` with the reason if a network cannot be created, or a program is missing."""
    if sys.platform != "linux":
        raise NetworkUnavailable("network namespaces need Linux. On Windows use WSL 2, on macOS a virtual machine")
    if os.geteuid() != 0:
        raise NetworkUnavailable("network namespaces need root")
    if missing := [tool for tool in _TOOLS if shutil.which(tool) is None]:
        raise NetworkUnavailable(f"not found: {', '.join(missing)} (of iproute2 and util-linux)")
    if missing := [program for program in programs if shutil.which(program) is None]:
        raise NetworkUnavailable(f"not found: {', '.join(missing)}")
    _run("unshare", "--net", "true")  # root in a container may lack the permission


def remove_leftovers() -> None:
    """Remove the namespaces of killed runs, and end the processes that still run in them."""
    owners = ((name, _NAMESPACE_NAME.fullmatch(name)) for name in _namespaces())
    _remove(name for name, owner in owners if owner and _start_of(int(owner[1])) != int(owner[2]))


def _namespaces() -> list[str]:
    return [line.split()[0] for line in _run("ip", "netns", "list").splitlines() if line.startswith(f"{_PREFIX}-")]


def _remove(names: Any) -> None:
    for name in list(names):
        try:
            for pid in _run("ip", "netns", "pids", name).split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            _run("ip", "netns", "delete", name)
        except NetworkUnavailable:
            if name in _namespaces():  # else its owner or another run has removed it since it was listed
                raise


def _start_of(pid: int) -> int:
    """Return the start time of process ``pid`` in clock ticks since boot, to detect a reused id; -1 without it."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    except OSError:
        return -1


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, start_new_session=True)
    if done.returncode:
        raise NetworkUnavailable(f"`{' '.join(command)}` failed: {done.stderr.strip() or done.returncode}")
    return done.stdout


def _leave(number: int, frame: FrameType | None) -> None:
    if number == signal.SIGINT:
        raise KeyboardInterrupt
    raise SystemExit(128 + number)
