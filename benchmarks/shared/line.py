"""A long line between two tap devices, which delays packets: ``line.py NEAR FAR MILLISECONDS``.

It stands in for netem, which not every kernel has. It prints a line once it carries packets.
"""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

_SET_INTERFACE, _SET_OFFLOAD = 0x400454CA, 0x400454D0
_TAP = 0x0002 | 0x1000 | 0x4000  # without packet information, with virtio's header
_WHOLE_SEGMENTS = 0x01 | 0x02  # checksums and TCP's segmentation are left to the receiver


def attach(name: str) -> int:
    """Return the descriptor of a tap device. Whole segments of 64 kB save most of the processor's time."""
    end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(end, _SET_INTERFACE, struct.pack("16sH", name.encode(), _TAP))
    fcntl.ioctl(end, _SET_OFFLOAD, _WHOLE_SEGMENTS)
    return end


def carry(near: int, far: int, seconds: float) -> None:
    """Pass packets both ways, each after ``seconds``."""
    line: deque[tuple[float, int, bytes]] = deque()
    while True:
        for end in select.select([near, far], [], [], max(0, line[0][0] - time.monotonic()) if line else None)[0]:
            packet = os.read(end, 2**17)
            line.append((time.monotonic() + seconds, far if end == near else near, packet))
        while line and line[0][0] <= time.monotonic():
            with suppress(BlockingIOError):  # a full queue drops packets
                os.write(*line.popleft()[1:])


if __name__ == "__main__":
    first, second = map(attach, sys.argv[1:3])
    print("ready", flush=True)
    carry(first, second, float(sys.argv[3]) / 1e3)
