"""Run commands until they end, and end them if the benchmark ends first."""

import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import FrameType
from typing import IO, NoReturn


def exit_on(signum: int, frame: FrameType | None) -> NoReturn:
    """Handle a signal: exit this process normally, so that its cleanup runs."""
    sys.exit(128 + signum)


def run(command: Sequence[str], output: IO[bytes], grace: float = 60.0, poll: Callable[[], None] = lambda: None) -> int:
    """Run a command and return its exit code; if this process ends first, the command is ended too.

    Args:
        command: program and arguments.
        output: the file for its standard output and error.
        grace: seconds between SIGTERM and SIGKILL.
        poll: called every second, and when the command has ended.
    """
    signal.signal(signal.SIGTERM, exit_on)
    with subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL) as process:
        try:
            while process.returncode is None:
                with suppress(subprocess.TimeoutExpired):
                    process.wait(1.0)
                poll()
            return process.returncode
        finally:
            if process.poll() is None:
                process.terminate()
                try:
                    process.wait(grace)
                except subprocess.TimeoutExpired:
                    process.kill()
