"""The results of ``lightning-gossip check`` as plain data, the problems that follow from them, and their text."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from tabulate import tabulate

from lightning_gossip.host.addresses import INTERFACE, is_loopback
from lightning_gossip.tools.plan.speedup import START_TRIPS, VALIDATION_TRIPS

_CLOCKS = 2.0
"""Seconds by which clocks may differ."""

_MEMORY = 1.0
"""GiB that torch and Lightning need for a rank, roughly, without a model."""


@dataclass(frozen=True)
class NodeInfo:
    """What a node says about itself.

    Attributes:
        name: the name of the host.
        interface, address: where its links would listen.
        port, token: the port and the access token of its server for probes.
        towards_main: the interface that leads to the main address.
        versions: the versions of the packages that have to be equal, by name.
        free_gib: available memory.
        system: its operating system; empty if an older version runs there.
    """

    name: str
    interface: str
    address: str
    port: int
    token: str
    towards_main: str
    versions: dict[str, str]
    free_gib: float
    system: str = ""


@dataclass
class Route:
    """The way from one node to another.

    Attributes:
        error: why there is no connection; empty if there is one.
        round_trip: the round-trip time in seconds.
        ahead: seconds by which the other clock is ahead.
        mbit: rate; 0 if the transfer stalled.
        path: ``"direct"`` or ``"relay"`` with ``lightning-gossip run``; else empty.
    """

    error: str = ""
    round_trip: float = 0.0
    ahead: float = 0.0
    mbit: float = 0.0
    path: str = ""


@dataclass(frozen=True)
class Findings:
    """All results, the same on every node that took part.

    Attributes:
        nodes: number of nodes that were expected.
        main, port: where the store listens.
        infos: what each node says about itself, by node rank.
        routes: the routes by the node ranks of source and target.
    """

    nodes: int
    main: str
    port: int
    infos: dict[int, NodeInfo]
    routes: dict[tuple[int, int], Route]

    def problems(self) -> list[str]:
        """Return each problem with its remedy."""
        return [*self._missing(), *self._unreachable(), *self._stalled(), *self._versions(), *self._resources()]

    def _missing(self) -> Iterator[str]:
        if not (missing := [node for node in range(self.nodes) if node not in self.infos]):
            return
        remedy = f"Read the check's output there, and open TCP port {self.port} on node 0."
        if is_loopback(self.main):
            remedy = (
                f"The main address leads to {self.main} on node 0, which no other node can reach. Use that node's"
                f" IP address as the main address, or set {INTERFACE} there."
            )
        yield f"{_nodes(missing)} did not reach the store at {self.main}:{self.port}. {remedy}"

    def _unreachable(self) -> Iterator[str]:
        for node, info in self.infos.items():
            errors = {source: route.error for (source, to), route in self.routes.items() if to == node and route.error}
            if not errors:
                continue
            text = f"{_nodes(list(errors))} cannot connect to node {node} at {info.address}:{info.port}"
            text += f" ({', '.join(sorted(set(errors.values())))})"
            if info.interface != info.towards_main:
                yield f"{text}, which is on {info.interface}. Set {INTERFACE}={info.towards_main} on node {node}."
                continue
            if not any(self.routes[node, source].error for source in errors):
                text += ", but the other direction works"
            yield f"{text}. Open all TCP ports of node {node} to the other nodes; behind NAT, use a tunnel."

    def _stalled(self) -> Iterator[str]:
        for (source, target), route in self.routes.items():
            if not route.error and not route.mbit:
                yield (
                    f"small messages from node {source} reach node {target}, but a transfer stalls. Try a lower MTU"
                    f" on node {source}: `ip link set {self.infos[source].interface} mtu 1280`."
                )

    def _versions(self) -> Iterator[str]:
        for node, info in self.infos.items():
            if len({info.system, self.infos[0].system} - {""}) > 1:
                yield (
                    f"node {node} runs {info.system}, node 0 runs {self.infos[0].system}, and gloo is reported"
                    " not to connect different systems. Run Linux on both, for example in a container."
                )
        for package, first in self.infos[0].versions.items():
            release = first.partition("+")[0]  # builds for the CPU and for CUDA work together
            for node, info in self.infos.items():
                own = info.versions.get(package, "none")
                if own.partition("+")[0] != release:
                    yield f"node {node} has {package} {own}, node 0 has {first}. Install the same version on both."

    def _resources(self) -> Iterator[str]:
        for node, info in self.infos.items():
            ahead = self.routes.get((0, node), Route()).ahead
            if abs(ahead) > _CLOCKS:
                yield (
                    f"the clock of node {node} differs by {ahead:+.0f} s from that of node 0, and so will the times"
                    " in its logs. Run `timedatectl set-ntp true` on both."
                )
            if info.free_gib < _MEMORY:
                yield f"node {node} has only {info.free_gib:.1f} GiB of free memory. Stop other processes there."

    def as_text(self) -> str:
        """Return the tables, the arguments for ``lightning-gossip plan``, and the problems."""
        packages = list(self.infos[0].versions)
        infos = [["node", "host", "interface", "address", *packages, "clock", "free memory"]]
        for node, info in self.infos.items():
            route = self.routes.get((0, node), Route())
            row = [str(node), info.name, info.interface, info.address]
            row += [info.versions.get(package, "none") for package in packages]
            infos.append([*row, "?" if route.error else f"{route.ahead:+z.2f} s", f"{info.free_gib:.1f} GiB"])
        routes = [["from", "to", "round trip", "bandwidth", "path" * any(route.path for route in self.routes.values())]]
        for (source, target), route in sorted(self.routes.items()):
            measured = [f"{1000 * route.round_trip:.2f} ms", f"{route.mbit:.1f} Mbit/s"]
            routes.append([str(source), str(target), *([route.error, ""] if route.error else measured), route.path])
        parts = [f"store: {self.main}:{self.port}; ranks use any free TCP port at these addresses", _table(infos)]
        if self.routes:
            parts.append(_table(routes))
        if slowest := min((route.mbit for route in self.routes.values()), default=0):
            one_way = 500 * max(route.round_trip for route in self.routes.values())
            parts.append(
                f"Latency cost with period='auto': {START_TRIPS} round trips at startup"
                f" ({START_TRIPS * one_way / 500:.1f} s), {VALIDATION_TRIPS} per validation and checkpoint"
                f" ({VALIDATION_TRIPS * one_way / 500:.1f} s), and none in a training step."
            )
            parts.append(
                "For a speedup estimate (slowest link, one rank per node), add --parameters, --step-ms and --steps:\n"
                f"lightning-gossip plan --ranks {self.nodes} --mbit {slowest:.2f} --latency-ms {one_way:.2f}"
            )
        parts.append("\n".join(f"problem: {problem}" for problem in self.problems()) or "no problem found")
        return "\n\n".join(parts)


def _nodes(nodes: Sequence[int]) -> str:
    return f"node{'s' * (len(nodes) > 1)} {', '.join(map(str, nodes))}"


def _table(rows: list[list[str]]) -> str:
    return tabulate(rows, tablefmt="plain", disable_numparse=True)
