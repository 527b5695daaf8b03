"""TCP keepalive, which closes the connections to a node that has vanished without closing them."""

import math
import socket

_INTERVAL = 2
"""Seconds between unanswered probes, unless more probes would be needed than Linux allows."""

# the limits of Linux
_MOST_PROBES = 127
_LONGEST_INTERVAL = 32767
_MOST_MILLISECONDS = 2**31 - 1


def keep_alive(
    connection: socket.socket, timeout: float | None = None, idle: int = 60, limits_sends: bool = False
) -> None:
    """Let the system close an idle connection whose other end does not answer.

    Args:
        connection: a TCP socket. Accepted connections inherit the settings of their listener.
        timeout: the approximate seconds without an answer. With None, and on systems other than Linux, the system's
            default applies, which is usually two hours.
        idle: the maximum seconds without traffic before a probe. Probes also keep NAT mappings alive.
        limits_sends: whether ``timeout`` also applies while data is waiting to be sent. This also closes a healthy
            connection whose receiver does not read for that long.
    """
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if timeout is None or not hasattr(socket, "TCP_USER_TIMEOUT"):
        return
    interval = min(max(_INTERVAL, math.ceil(timeout / _MOST_PROBES)), _LONGEST_INTERVAL)
    options = {
        socket.TCP_KEEPIDLE: min(math.ceil(timeout / 2), idle),
        socket.TCP_KEEPINTVL: interval,
        socket.TCP_KEEPCNT: min(math.ceil(timeout / interval), _MOST_PROBES),
    }
    if limits_sends:
        options[socket.TCP_USER_TIMEOUT] = min(math.ceil(1000 * timeout), _MOST_MILLISECONDS)
    for option, value in options.items():
        connection.setsockopt(socket.IPPROTO_TCP, option, value)
