"""Step time through a WireGuard tunnel beside plain TCP, on two ranks with links of 100 Mbit/s.

Needs root, iproute2, wireguard-tools and wireguard-go. Takes about two minutes, and replaces the file of results.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks import RESULTS, ROOT
from benchmarks.shared import rows
from benchmarks.shared.namespaces import ENVIRONMENT, INTERFACE, Network, check_requirements, exiting
from benchmarks.shared.options import make_parser
from benchmarks.shared.ranks import environment, watch

RATE, RANKS, ROUNDS = 100, 2, 3
SETUPS = ("period 1", "period 8, delay 7")
PATHS = {"plain": (INTERFACE, "10.77.0.1"), "tunnel": ("wg0", "10.8.0.1")}
"""The interface and the main address of each path."""


def dig_tunnel(network: Network, folder: Path) -> None:
    """Connect the two ranks with userspace WireGuard, which ends with the network."""
    folders = [Path(tempfile.mkdtemp(dir=folder)) for _ in range(RANKS)]
    keys = [network.run(k, "umask 077; wg genkey | tee key | wg pubkey", folders[k]).strip() for k in range(RANKS)]
    for rank, other in ((0, 1), (1, 0)):
        peer = f"peer {keys[other]} endpoint {network.address(other)}:51820 allowed-ips 10.8.0.0/24"
        script = f"wireguard-go wg0; wg set wg0 private-key key listen-port 51820 {peer}"
        script += f"; ip address add 10.8.0.{rank + 1}/24 dev wg0; ip link set wg0 up"
        network.run(rank, script, folders[rank])


def measure(folder: Path) -> list[rows.Row]:
    """Return the rows of both paths."""
    check_requirements("wg", "wireguard-go")
    file = folder / "rows.csv"
    with Network(RANKS) as network:
        network.set_rate(RATE)
        dig_tunnel(network, folder)
        for path, (interface, address) in PATHS.items():
            command = [sys.executable, "-m", "benchmarks.network.tunnel", "--rank-on", path, "--out", str(file)]
            variables = os.environ | ENVIRONMENT | {"GLOO_SOCKET_IFNAME": interface}
            ranks = [
                network.start(rank, command, variables | environment(rank, RANKS, 1, address, 29500), cwd=ROOT)
                for rank in range(RANKS)
            ]
            watch(lambda ranks=ranks: [process.poll() for process in ranks], 300)
    return rows.read(file)


def train(path: str, file: Path) -> None:
    """Run one rank."""
    from benchmarks.network.setups import rate_setups
    from benchmarks.shared.side_by_side import Values, run_rank
    from benchmarks.shared.workloads import TASKS

    def report(setup: str, round_: int, values: Values) -> None:
        row = {"rate_mbit": RATE, "ranks": RANKS, "cores": os.cpu_count(), "path": path, "setup": setup}
        rows.append(file, [row | {"round": round_, "step_ms": values["step_ms"]}])

    task = TASKS["mlp"]
    setups = [setup for setup in rate_setups(RATE, task.bytes) if setup.name in SETUPS]
    run_rank(setups, task.model(), task.batch(), range(ROUNDS), report)


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    parser.add_argument("--out", type=Path, default=RESULTS / "network_tunnel.csv", help="file of the results")
    parser.add_argument("--rank-on", choices=PATHS, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank_on:
        train(args.rank_on, args.out)
        return
    with exiting(), tempfile.TemporaryDirectory() as folder:
        measured = measure(Path(folder))
    rows.write(args.out, list(measured[0]), measured)
    for setup in SETUPS:
        for path in PATHS:
            times = [float(row["step_ms"]) for row in rows.find(measured, {"setup": setup, "path": path})]
            print(f"{setup}, {path}: {median(times):.0f} ms a step ({min(times):.0f} to {max(times):.0f})")


if __name__ == "__main__":
    main()
