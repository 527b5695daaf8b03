"""One rank of ``python -m benchmarks.faults.outages``: rank 1 sends for SECONDS, and rank 0 writes what arrived."""

from __future__ import annotations

import json
import os
import socket
import sys
import time
from pathlib import Path

from lightning_gossip.host import forwarding

PORT = 4000


def receive() -> None:
    server, buffer = socket.create_server((forwarding.own_address(), PORT)), bytearray(1 << 20)
    forwarding.announce()
    Path("listening").touch()
    (connection := server.accept()[0]).recv(1)
    Path("flowing").touch()
    began = last = time.monotonic()
    total, gap = 0, 0.0
    while count := connection.recv_into(buffer):
        now = time.monotonic()
        total, gap, last = total + count, max(gap, now - last), now
    Path("result.json").write_text(json.dumps({"mbit_s": 8e-6 * total / (last - began), "longest_pause_s": gap}))


def send(seconds: float) -> None:
    forwarding.announce()
    while not Path("listening").exists():  # the benchmark limits this
        time.sleep(0.01)
    with socket.create_connection((forwarding.own_address()[:-1] + "0", PORT)) as connection:
        data, end = bytes(1 << 20), time.monotonic() + seconds
        while time.monotonic() < end:
            connection.sendall(data)


if __name__ == "__main__":
    receive() if os.environ["RANK"] == "0" else send(float(sys.argv[1]))
