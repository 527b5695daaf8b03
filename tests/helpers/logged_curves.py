"""Read logged curves back from event files."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

AsProcess = Callable[[int], None]
"""The type of the fixture ``as_process``: make this process look like a newly started rank."""

Connect = Callable[[Any, int, int], None]
"""The type of the fixture ``connect``: join a group with this store, rank and world size."""


def scalars(folder: Path, tag: str) -> list[tuple[int, float]]:
    """Return (step, value) pairs of a tag from all event files of a folder."""
    events = []
    for file in sorted(folder.glob("*tfevents*")):
        reader = EventAccumulator(str(file)).Reload()
        if tag in reader.Tags()["scalars"]:
            events += [(event.step, event.value) for event in reader.Scalars(tag)]
    return sorted(events)
