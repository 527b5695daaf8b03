"""A process counts as gone only on evidence: an error in looking at it is none."""

import errno
import os
import socket
import threading
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from helpers.waiting import TIMEOUT, until
from torch.distributed import DistNetworkError, HashStore

from lightning_gossip.coordination import processes
from lightning_gossip.coordination.barrier import publish_step
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.coordination.store import server
from lightning_gossip.host import addresses, lifelines, process_id
from lightning_gossip.membership.elastic import ElasticMembership
from lightning_gossip.membership.fixed import FrontEnd, Place
from lightning_gossip.membership.process_groups import OwnGroup
from lightning_gossip.parameter_server.server import process as shard
from lightning_gossip.replica.frozen import Held
from lightning_gossip.transport.pairwise.shared_memory import LocalBuffer, RemoteBuffer

pytestmark = pytest.mark.faults


@contextmanager
def no_descriptor_left():
    import resource

    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.fixture
def start(monkeypatch):
    """Return a function that starts the coordinator of one of three ranks; on this host, or with another's name."""
    store = HashStore()
    with ExitStack() as stack:

        def start(rank, host=None, incarnation=0):
            process = process_id.own_process() if host is None else f"{host}|{incarnation}|0"
            monkeypatch.setattr(processes, "own_process", lambda: process)
            coordinator = ElasticCoordinator(lambda: store, rank, 3, TIMEOUT, FaultTolerance(), incarnation)
            return stack.enter_context(closing(coordinator))

        yield start


def await_looks(coordinator):
    """Wait until the coordinator has looked at the others twice."""
    looks = []
    coordinator.actions.pending_barriers.after_poll = looks.append
    until(lambda: len(looks) > 2 or coordinator.stopped)


@pytest.mark.linux
@pytest.mark.parametrize("host", [None, "another host"])
def test_a_rank_without_descriptors_declares_nobody_lost(start, host):
    ranks = [start(0), start(1, host)]
    with port_opened_before(), no_descriptor_left():
        ranks.append(start(2, "a third host"))
        await_looks(ranks[0])
    assert [(rank.changes, rank.stopped) for rank in ranks] == [((), None)] * 3


@contextmanager
def port_opened_before():
    """Give the next rank a port that is open already."""
    ready = lifelines.Lifelines("127.0.0.1")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(processes, "Lifelines", lambda host: ready)
        patch.setattr(processes, "gloo_addresses", lambda: ["127.0.0.1"])
        yield


@pytest.mark.linux
def test_a_process_that_could_not_read_its_own_start_is_not_gone():
    process_id.own_process()
    with no_descriptor_left():
        name = process_id.own_process()
    assert not process_id.is_gone(name)


@pytest.mark.parametrize("by_link", [False, True], ids=["the helper thread", "a broken link"])
def test_a_loss_has_the_step_of_the_rank_that_notices_it_and_one_cause(by_link):
    def is_gone(process):
        is_training_thread = threading.current_thread() is threading.main_thread()
        return is_training_thread == by_link

    store = HashStore()
    store.set("process/1.0", "host|1|0")
    publish_step(store, "1.0", 100)
    fault_tolerance = FaultTolerance(process="host|0|0", is_gone=is_gone)
    with closing(ElasticCoordinator(lambda: store, 0, 2, TIMEOUT, fault_tolerance, clock=lambda: 98)) as behind:
        if by_link:
            assert behind.continues_without(1, 0)
        until(lambda: behind.changes)
        assert [str(change) for change in behind.changes] == ["rank 1 lost at step 98 (its process is gone)"]


def test_a_replacement_at_the_port_of_a_killed_rank_is_admitted(start, monkeypatch):
    donor, killed = start(0), start(2, "another host")
    await_looks(donor)
    host, port = killed._processes.lifelines.address.split()
    killed._processes.lifelines.close()
    until(lambda: donor.lost)
    create = socket.create_server
    monkeypatch.setattr(socket, "create_server", lambda _, **options: create((host, int(port)), **options))
    replacement = start(2, "another host", incarnation=1)
    assert replacement._processes.lifelines.address == killed._processes.lifelines.address
    replacement.ask()
    until(lambda: donor.candidate == (2, 1))


def test_the_connection_to_a_rank_is_closed_when_it_is_lost_for_any_reason(start):
    watcher, *_ = start(0), start(1, "another host"), start(2, "a third host")
    until(lambda: len(watcher._processes.lifelines._lines) == 2)
    lines = dict(watcher._processes.lifelines._lines)
    watcher._declare(watcher._store, 2, 0, "no sign of life")
    until(lambda: lines["2.0"].fileno() < 0)
    await_looks(watcher)
    assert watcher._processes.lifelines._lines == {"1.0": lines["1.0"]}


def test_a_rank_that_lost_its_donor_keeps_its_actions_and_hears_requests(monkeypatch):
    store, ran = HashStore(), []
    store.set("process/1.0", "ended|1|0")
    fault_tolerance = FaultTolerance(1, TIMEOUT, "host|2|0", lambda process: process.startswith("ended"))
    membership = ElasticMembership(
        Place(lambda: store, 1, 2), fault_tolerance, TIMEOUT, FrontEnd(lambda: 0), OwnGroup(1)
    )
    membership.actions.register("save", lambda: ran.append("save"))
    position = {"barriers": 0, "committed": 0, "actions": 3, "ends": 0, "synchronous": False}
    states = iter([None, {"donor": 0, "members": [0], "position": position, "agreed": {}, "epoch_start": ({}, {})}])
    monkeypatch.setattr(membership, "_ask_donor", lambda held: next(states))
    with closing(membership):
        membership.fetch_state(Held(torch.nn.Module()))
        assert membership.coordinator.incarnation == 2
        store.set("call/3", "save")
        until(lambda: membership.actions.called == "save")
        assert membership.actions.run("save")
    assert ran == ["save"]


@pytest.mark.linux
def test_a_store_that_cannot_count_its_connections_stays(monkeypatch):
    looks, read = [], Path.read_text

    def read_text(path):
        if path.name == "tcp" and len(looks) < 2:
            looks.append(path)
            raise OSError(errno.EMFILE, "Too many open files")
        return read(path)

    monkeypatch.setattr(Path, "read_text", read_text)
    monkeypatch.setattr(server, "_LINGER", 0.4)
    server.serve_store(0, first=timedelta(0), host="127.0.0.1")
    assert len(looks) == 2


@pytest.mark.linux
def test_a_shard_that_cannot_ask_the_store_does_not_take_the_run_for_over():
    with socket.create_server(("127.0.0.1", 0)) as store:
        address = f"127.0.0.1:{store.getsockname()[1]}"
        with no_descriptor_left():
            assert shard._has_run(address) is None
        assert shard._has_run(address) is True
    assert shard._has_run(address) is False


@pytest.mark.linux
def test_the_owner_of_shared_memory_lives_although_it_cannot_be_seen(monkeypatch):
    def refuse(path):
        raise PermissionError(errno.EACCES, "Permission denied")

    own = LocalBuffer(8, 2)
    remote = RemoteBuffer.open(own.address, 2)
    with monkeypatch.context() as patch:
        patch.setattr(os, "lstat", refuse)
        assert remote.owner_lives
    own.close()
    assert not remote.owner_lives


def test_a_rank_that_cannot_reach_the_store_leaves_no_port(monkeypatch):
    def connect():
        raise DistNetworkError("the store is gone")

    with closing(lifelines.Lifelines("127.0.0.1")) as opened:
        monkeypatch.setattr(processes, "Lifelines", lambda host: opened)
        with pytest.raises(DistNetworkError):
            ElasticCoordinator(connect, 1, 3, TIMEOUT, FaultTolerance())
        host, port = opened.address.split()
        assert (host, int(port)) not in addresses.listening()
