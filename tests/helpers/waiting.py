"""Wait in a test for a condition that depends on other threads or processes."""

from __future__ import annotations

import os
import time
from collections.abc import Callable

LIMIT = 120 * float(os.environ.get("TEST_TIME_SCALE", "1"))
"""The seconds after which a wait counts as a hang. A test that passes never waits this long."""


def until(condition: Callable[[], object], seconds: float = LIMIT, look: float = 0.002) -> None:
    """Wait until ``condition`` holds; fail if it does not within ``seconds``."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"the condition did not hold within {seconds:g} s"
        time.sleep(look)
