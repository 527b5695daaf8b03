"""Progress and remaining time of a list of runs, read from the line that an example prints after each epoch."""

import math
import re
import time
from collections.abc import Callable
from pathlib import Path
from statistics import fmean

_EPOCH = re.compile(r"^epoch (\d+)/\d+: val_accuracy ([\d.]+),", re.MULTILINE)


class Progress:
    """Prints one line per epoch of ``runs`` runs with ``epochs`` epochs each."""

    def __init__(self, runs: int, epochs: int, now: Callable[[], float] = time.monotonic) -> None:
        self._runs, self._epochs, self._now = runs, epochs, now
        self._started = 0
        self._first_epochs: list[float] = []  # seconds, which include starting the ranks
        self._later_epochs: list[float] = []

    def follow(self, name: str, output: Path) -> Callable[[], None]:
        """Begin the next run; return a function that prints the epochs that ``output`` has gained."""
        self._started += 1
        earlier = output.stat().st_size  # the output of an interrupted attempt
        shown, last = 0, self._now()

        def show() -> None:
            nonlocal shown, last
            new = _EPOCH.findall(output.read_bytes()[earlier:].decode(errors="replace"))[shown:]
            for epoch, accuracy in new:
                (self._later_epochs if shown else self._first_epochs).append((self._now() - last) / len(new))
                shown += 1
                print(
                    f"[{self._started}/{self._runs}] {name}, epoch {epoch}/{self._epochs}:"
                    f" val_accuracy {accuracy}{self._remaining(int(epoch))}",
                    flush=True,
                )
            if new:
                last = self._now()

        return show

    def _remaining(self, epoch: int) -> str:
        if not self._later_epochs:
            return ""
        per_epoch = fmean(self._later_epochs[-self._epochs :])
        per_run = fmean(self._first_epochs) + (self._epochs - 1) * per_epoch
        seconds = (self._epochs - epoch) * per_epoch + (self._runs - self._started) * per_run
        return f", about {math.ceil(seconds / 60)} min left" if seconds else ""
