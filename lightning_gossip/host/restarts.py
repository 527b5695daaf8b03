"""When a launcher restarts the process of a failed rank."""

_FIRST_DELAY, _LONGEST_DELAY = 0.5, 60.0  # seconds
_MOST_DOUBLINGS = 16  # a float would overflow after a thousand restarts


def restart_time(now: float, restarts: int, max_restarts: int) -> float | None:
    """Return when to restart a process that has failed at ``now``, with exponential backoff.

    Returns:
        The time in seconds, or None if its earlier ``restarts`` have reached ``max_restarts``.
    """
    if restarts >= max_restarts:
        return None
    return now + min(_FIRST_DELAY * 2 ** min(restarts, _MOST_DOUBLINGS), _LONGEST_DELAY)
