"""Where the processes of a run listen: on loopback on one node, else on the interface towards the main address.

Connections are neither encrypted nor authenticated, so whoever reaches a port can take part in the run. Therefore
public addresses are refused, unless :data:`ALLOW_PUBLIC` is set.
"""

import argparse
import logging
import os
import socket
import time
from ipaddress import ip_address, ip_network
from typing import Any

import psutil

from lightning_gossip.host import forwarding

log = logging.getLogger(__name__)

LOOPBACK, EVERYWHERE = "127.0.0.1", "0.0.0.0"

INTERFACE = "GLOO_SOCKET_IFNAME"
"""Torch's own environment variable with the interface of gloo; the default group can be told in no other way."""

ALLOW_PUBLIC = "LIGHTNING_GOSSIP_ALLOW_PUBLIC"
"""Environment variable that allows public addresses if it is 1. It describes a node's network, not a script."""

_PRIVATE = [
    *map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")),
    *map(ip_network, ("100.64.0.0/10", "198.18.0.0/15", "240.0.0.0/4")),  # Tailscale's, and those of some clusters
]

_chosen = ""
"""The value of :data:`INTERFACE` if this process has set it, so that its next run chooses again."""


class PublicAddress(ValueError):
    """A run would use an address of the internet, which was not allowed."""


def resolve(host: str, seconds: float = 0) -> str:
    """Return the address of ``host``, IPv4 if it has one. Try for ``seconds``: a cluster publishes new names late.

    Raises:
        OSError: if it has none.
    """
    deadline = time.monotonic() + seconds
    while True:
        try:
            return str(min(socket.getaddrinfo(host, 1, type=socket.SOCK_STREAM), key=lambda found: found[0])[4][0])
        except socket.gaierror as error:
            if time.monotonic() >= deadline:
                raise OSError(f"cannot find the address of {host!r}: {error.strerror}") from None
        time.sleep(0.5)


def family_of(address: str) -> socket.AddressFamily:
    """Return the family of sockets for an address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def is_loopback(address: str) -> bool:
    """Whether only this node reaches ``address``."""
    return ip_address(address).is_loopback


def is_own_name(address: str) -> bool:
    """Whether ``address`` is the one of loopback that Debian and Ubuntu give the name of a node."""
    return address == "127.0.1.1"


def own_address(peer: str) -> str:
    """Return this node's address on the interface that leads to ``peer``, a name or address.

    Raises:
        OSError: if none leads there.
    """
    address = resolve(peer)
    with socket.socket(family_of(address), socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((address, 1))  # a UDP socket: this selects the interface and sends nothing
        except OSError as error:
            raise OSError(f"no interface of this node leads to {peer}: {error.strerror}") from None
        return str(probe.getsockname()[0])


def interfaces() -> dict[str, list[str]]:
    """Return the addresses of each interface that has some, IPv4 first."""
    found = {
        name: [entry.address for entry in entries if entry.family in (socket.AF_INET, socket.AF_INET6)]
        for name, entries in psutil.net_if_addrs().items()
    }
    return {name: addresses for name, addresses in found.items() if addresses}


def interface_of(address: str) -> str:
    """Return the interface that has ``address``; empty if there is none."""
    address = LOOPBACK if is_loopback(address) else address
    return next((name for name, addresses in interfaces().items() if address in addresses), "")


# -- public addresses -------------------------------------------------------------------------------------------------


def allows_public() -> bool:
    """Whether the environment allows public addresses.

    Raises:
        ValueError: if the variable is neither 0 nor 1.
    """
    if (value := os.environ.get(ALLOW_PUBLIC) or "0") not in ("0", "1"):
        raise ValueError(f"{ALLOW_PUBLIC} must be 0 or 1, got {value!r}")
    return value == "1"


class _AllowPublic(argparse.Action):
    def __call__(self, *parsed: object, **options: object) -> None:
        os.environ[ALLOW_PUBLIC] = "1"


def add_public_flag(parser: argparse.ArgumentParser) -> None:
    """Add the flag that sets :data:`ALLOW_PUBLIC` to a command."""
    text = f"allow public addresses, as {ALLOW_PUBLIC}=1 does; only behind a firewall"
    parser.add_argument("--allow-public", action=_AllowPublic, nargs=0, help=text)


def is_public(address: str) -> bool:
    """Whether ``address`` is outside the ranges for private networks."""
    parsed = ip_address(address)
    parsed = getattr(parsed, "ipv4_mapped", None) or parsed
    return not (parsed.is_loopback or parsed.is_link_local or any(parsed in network for network in _PRIVATE))


def refuse_public(address: str, what: str) -> None:
    """Raise :class:`PublicAddress` unless ``what`` may use ``address``; 0.0.0.0 means all addresses of this node."""
    meant = [address]
    if ip_address(address).is_unspecified:
        meant = [own for some in interfaces().values() for own in some if family_of(own) == family_of(address)]
    if not allows_public():
        public = next(filter(is_public, meant), None)
        if public:
            raise PublicAddress(
                f"{what} would use the public address {public}, without encryption: whoever reaches it can run code in"
                f" this run. Start it with `lightning-gossip run`, or set {ALLOW_PUBLIC}=1 behind a firewall"
            )


# -- links and process groups -----------------------------------------------------------------------------------------


def named_interface() -> str:
    """Return the value that the user has given to :data:`INTERFACE`; empty without one."""
    value = os.environ.get(INTERFACE, "")
    return "" if value == _chosen else value


def gloo_addresses(names: str | None = None) -> list[str]:
    """Return where this package listens: on the interfaces ``names`` (those of the environment), or at the host's name.

    Raises:
        ValueError: if there is no such interface.
    """
    if forwarding.own_address():
        return [forwarding.own_address()]
    names = os.environ.get(INTERFACE, "") if names is None else names
    known = interfaces()
    if not names:
        try:
            address = resolve(socket.gethostname())
        except OSError:
            return [LOOPBACK]
        return [address if interface_of(address) else LOOPBACK]
    if not known.keys() >= set(names.split(",")):
        raise ValueError(f"{INTERFACE} must name an interface with an address ({', '.join(known)}), got {names!r}")
    return [known[name][0] for name in names.split(",")]


def reachable(main: str, several: bool) -> str:
    """Return the main address as all ranks can use it, if they are on ``several`` nodes or not.

    The main node may know itself as ``localhost``, or find 127.0.1.1 for its own name, as on Debian.
    """
    if several and is_own_name(main) and not named_interface():
        others = [some[0] for some in interfaces().values() if not is_loopback(some[0]) and "%" not in some[0]]
        if len(others) == 1 and not is_public(others[0]):
            return others[0]
        log.warning("the main address is %s here, which no other node reaches. Set %s", main, INTERFACE)
    return gloo_addresses(named_interface())[0] if several and is_loopback(main) else main


def choose_interface(main: str | None) -> None:
    """Make gloo listen on the interface that leads to the address ``main``, unless the user has named one.

    Without a main address, gloo's own choice remains: the address of the host's name.

    Raises:
        PublicAddress: if that interface has a public address.
    """
    global _chosen
    if not named_interface():
        os.environ.pop(INTERFACE, None)
        _chosen = "" if main is None else interface_of(own_address(main))
        if _chosen:
            os.environ[INTERFACE] = _chosen
    for address in (*gloo_addresses(), *_bound_by_gloo()):
        refuse_public(address, "the links between ranks")


def _bound_by_gloo() -> list[str]:
    """Return the addresses that gloo binds when it is told an interface or nothing, as by torch's groups.

    gloo takes the first address in the system's order, which may begin with IPv6, so only a trial can tell. If that
    shows nothing, all addresses count that gloo might take. Without a public one among them, the result is empty.
    """
    names = list(filter(None, os.environ.get(INTERFACE, "").split(",")))
    known = interfaces()
    possible = [address for name in names or known for address in known.get(name, ())]
    if allows_public() or not any(map(is_public, possible)):
        return []
    from torch.distributed import ProcessGroupGloo

    gloo: Any = ProcessGroupGloo
    before = listening()
    devices = [gloo.create_device(interface=name) for name in names] or [gloo.create_default_device()]
    bound = [address for address, _ in listening() - before]
    return bound if len(bound) >= len(devices) else possible


def listening() -> set[tuple[str, int]]:
    """Return the addresses and ports at which this process listens."""
    return {own.laddr for own in psutil.Process().net_connections("tcp") if own.status == psutil.CONN_LISTEN}


def on_one_node(world_size: int) -> bool | None:
    """Whether torchrun, Open MPI or SLURM has started all ranks on this node; None if none of them started all."""
    for everywhere, here in (
        ("WORLD_SIZE", "LOCAL_WORLD_SIZE"),
        ("OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE"),
        ("SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE"),
    ):
        if here in os.environ and int(os.environ.get(everywhere, 0)) >= world_size:
            return os.environ[here] == os.environ[everywhere]
    return None
