"""Forked shards inherit from their rank what a new interpreter would, and nothing else."""

import os
import signal
import threading
from contextlib import closing

import psutil
import pytest
from helpers.forked_shards import NAMESPACES
from helpers.network_nodes import Machines

from lightning_gossip.parameter_server.server import process

pytestmark = pytest.mark.forks


def test_a_shard_inherits_no_lock(monkeypatch):
    lock, listen = threading.Lock(), process.listen
    monkeypatch.setattr(process, "listen", lambda *arguments: lock.acquire() and listen(*arguments))
    with lock, closing(process.ShardProcess()) as shard:
        assert shard.address
        assert psutil.Process(shard.pid).parent().num_threads() == 1
        shard._process.kill()
    assert shard._process.returncode == -signal.SIGKILL


def test_a_shard_runs_in_the_namespaces_of_its_rank(tmp_path):
    def check(host):
        with closing(process.ShardProcess(host)) as shard:
            assert shard.address.startswith(host)
            for name in NAMESPACES:
                assert os.readlink(f"/proc/{shard.pid}/ns/{name}") == os.readlink(f"/proc/self/ns/{name}")
            shard._process.kill()

    with Machines(2, tmp_path) as machines:
        machines.finish([machines.fork(k, lambda k=k: check(machines.address(k))) for k in range(2)])
    check("127.0.0.1")
