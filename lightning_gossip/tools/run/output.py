"""Standard streams that outlive their reader, so that a closed terminal or pipe does not interrupt a checkpoint."""

import errno
import io
import os
import sys
from typing import Any


class _Output(io.FileIO):
    """Discards its output once the terminal has hung up, or the pipe has no reader."""

    def write(self, data: Any) -> int:
        try:
            return super().write(data)
        except OSError as error:
            if error.errno not in (errno.EIO, errno.EPIPE):
                raise
        with open(os.devnull, "wb") as null:
            os.dup2(null.fileno(), self.fileno())
        return super().write(data)


def tolerate_closed_output() -> None:
    """Make ``sys.stdout`` and ``sys.stderr`` unbuffered, and let writes succeed when nobody reads them any more."""
    # if the process was started without a standard stream, a socket would get that descriptor, and with it the output
    while (descriptor := os.open(os.devnull, os.O_RDWR)) <= 2:
        os.set_inheritable(descriptor, True)
    os.close(descriptor)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        if stream is not None and stream is getattr(sys, f"__{name}__"):
            raw = _Output(stream.fileno(), "w", closefd=False)
            raw.name = stream.name
            tolerant = io.TextIOWrapper(raw, stream.encoding, stream.errors, write_through=True)
            vars(tolerant)["mode"] = "w"
            setattr(sys, name, tolerant)
            setattr(sys, f"__{name}__", tolerant)
