"""A shard's process that fails to start, or never gets its arguments, is reported and ended."""

import os
import sys
import threading
from contextlib import closing
from datetime import timedelta
from unittest.mock import Mock

import psutil
import pytest
from helpers.downpour_client import DEFAULTS
from helpers.waiting import LIMIT, TIMEOUT

from lightning_gossip.parameter_server import __main__ as command_line
from lightning_gossip.parameter_server import scheme
from lightning_gossip.parameter_server.server import process


def replace_the_shard(monkeypatch, program):
    monkeypatch.setattr(process, "module_command", lambda *_: [sys.executable, "-S", "-c", program])


@pytest.mark.launches
def test_a_shard_that_crashes_at_its_start_is_reported(monkeypatch):
    replace_the_shard(monkeypatch, "raise SystemExit(1)")
    shard = process.start_shard("127.0.0.1", TIMEOUT, None)
    with closing(shard), pytest.raises(RuntimeError, match="ended before it listened"):
        _ = shard.address


@pytest.mark.launches
@pytest.mark.long
def test_a_shard_that_hangs_at_its_start_is_reported_and_killed(monkeypatch):
    replace_the_shard(monkeypatch, f"import time; time.sleep({2 * LIMIT})")
    with monkeypatch.context() as impatient:
        impatient.setattr(process, "_START", 0)
        shard = process.ShardProcess(timeout=timedelta(seconds=0.1))
    monkeypatch.setattr(scheme, "start_shards", lambda _, count, started: started.append(shard) or [shard.address])
    with pytest.raises(RuntimeError, match=r"did not listen within 0\.1 s"):
        scheme.Downpour(shards=1, shard_addresses=None, **DEFAULTS).make_exchange(Mock(), Mock())
    assert not psutil.pid_exists(shard.pid)


@pytest.mark.parametrize("pipe", ["closed", "held by a fork"])
def test_a_shard_on_standby_ends_with_its_parent(monkeypatch, pipe):
    closed = threading.Event()
    if pipe == "closed":
        closed.set()
    monkeypatch.setattr(sys, "stdin", Mock(readline=lambda: closed.wait(LIMIT) and ""))
    monkeypatch.setattr(sys, "argv", ["shard", "--standby", "--parent", "1"])
    monkeypatch.setattr(process, "_follow_parent", Mock())
    monkeypatch.setattr(process.systems, "has_lost_parent", lambda parent: pipe != "closed")
    assert command_line.main() == 0
    closed.set()


def test_the_parent_has_ended_only_at_the_end_of_its_pipe(monkeypatch):
    reading, writing = os.pipe()
    os.write(writing, bytes(2000))
    os.close(writing)
    with open(reading) as pipe:
        monkeypatch.setattr(sys, "stdin", pipe)
        process._await_end_of_pipe(orphaned := threading.Event())
        assert orphaned.is_set()
        assert pipe.read() == ""
