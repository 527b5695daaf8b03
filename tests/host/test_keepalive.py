"""The keepalive settings that the kernel reports for a socket."""

import socket
from pathlib import Path

import pytest

import lightning_gossip
from lightning_gossip.host.keepalive import keep_alive


def settings(*arguments, **options):
    with socket.socket() as connection:
        keep_alive(connection, *arguments, **options)
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        names = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT, socket.TCP_USER_TIMEOUT)
        return [connection.getsockopt(socket.IPPROTO_TCP, name) for name in names]


@pytest.mark.linux
@pytest.mark.parametrize("seconds", [0.5, 5, 300, 1800, 86400])
def test_probes_last_for_the_timeout(seconds):
    idle, interval, count, send_limit = settings(seconds, idle=5)
    assert 1 <= idle <= 5
    assert seconds <= interval * count < seconds + interval
    assert send_limit == 0
    assert settings(seconds, limits_sends=True)[3] == 1000 * seconds


@pytest.mark.linux
def test_a_timeout_of_years_stays_within_the_limits_of_linux():
    assert settings(1e9, limits_sends=True) == [60, 32767, 127, 2**31 - 1]


def test_other_systems_use_their_defaults(monkeypatch):
    for name in ("TCP_USER_TIMEOUT", "TCP_KEEPIDLE"):
        monkeypatch.delattr(socket, name, raising=False)
    with socket.socket() as connection:
        keep_alive(connection, 300, limits_sends=True)
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


def test_one_module_sets_keepalive():
    files = Path(lightning_gossip.__file__).parent.rglob("*.py")
    assert [file.name for file in files if "SO_KEEPALIVE" in file.read_text()] == ["keepalive.py"]
