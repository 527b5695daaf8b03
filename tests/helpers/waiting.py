"""The time limits of all tests, and waiting for a condition that depends on other threads or processes."""

import os
import time
from collections.abc import Callable
from datetime import timedelta

LIMIT = 180 * float(os.environ.get("TEST_TIME_SCALE", "1"))
"""The seconds after which a wait counts as a hang. A test that passes never waits this long."""

TIMEOUT = timedelta(seconds=2 * LIMIT)
"""A `timeout` for the package. It outlasts `LIMIT`, so that a wait which only the timeout ends counts as a hang."""

LOST_AFTER = timedelta(seconds=LIMIT / 3)
"""A `lost_after` that the heartbeats of a live rank never exceed."""

SOON = LIMIT / 6
"""What ends within these seconds has waited for none of the limits above."""


def until(condition: Callable[[], object], seconds: float = LIMIT, look: float = 0.002) -> None:
    """Wait until ``condition`` holds; fail if it does not within ``seconds``."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"the condition did not hold within {seconds:g} s"
        time.sleep(look)
