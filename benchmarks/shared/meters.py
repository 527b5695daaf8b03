"""A process's peak memory, and the bytes that its network interfaces send, as Linux counts them."""

from pathlib import Path

from benchmarks.shared.side_by_side import Meter, Values

MB = 1e6


def peak_gb() -> float:
    """Return the peak of this process's memory since the last call."""
    peak = _kilobytes("/proc/self/status", "VmHWM")
    Path("/proc/self/clear_refs").write_text("5")
    return peak * 1024 / 1e9


def _kilobytes(file: str, name: str) -> int:
    lines = Path(file).read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


class InterfaceMeter(Meter):
    """Bytes sent by all network interfaces of this rank's namespace."""

    def begin(self) -> None:
        """See :meth:`Meter.begin`."""
        self._bytes = _sent()

    def end(self) -> None:
        """See :meth:`Meter.end`."""
        self._bytes = _sent() - self._bytes

    def read(self, steps: int) -> Values:
        """See :meth:`Meter.read`."""
        return {"network_mb": self._bytes / steps / MB}


def _sent() -> int:
    return sum(sent_by_interface().values())


def sent_by_interface() -> dict[str, int]:
    """Return the bytes that each network interface of this process's namespace has sent."""
    lines = (line.partition(":") for line in Path("/proc/net/dev").read_text().splitlines()[2:])
    return {name.strip(): int(counters.split()[8]) for name, _, counters in lines}
