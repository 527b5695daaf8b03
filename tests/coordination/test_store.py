"""The store runs in its own process, does not import Lightning, and exits after the last client disconnects."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest
from helpers.ports import free_port
from helpers.waiting import LIMIT, SOON, TIMEOUT
from torch.distributed import HashStore, TCPStore

from lightning_gossip.__main__ import main
from lightning_gossip.coordination.elastic.failure_detection import FaultTolerance
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.coordination.store import server as run_store
from lightning_gossip.coordination.store.server import VARIABLE, connect, serve_store, value_of

pytestmark = [pytest.mark.processes, pytest.mark.faults]

CLIENT = (
    "import os, sys, time\nfrom lightning_gossip.coordination.store.server import connect\n"
    "store = connect(os.environ['MASTER_ADDR'], int(os.environ['MASTER_PORT']))\n"
    "print(store.add('clients', 1), 'lightning' in sys.modules, flush=True)\ntime.sleep(60)\n"
)


@pytest.mark.long
def test_the_store_exits_after_the_last_client_disconnects() -> None:
    command = [sys.executable, "-m", "lightning_gossip", "store", "--port", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None
        port = server.stdout.readline().strip()
        environment = {**os.environ, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, VARIABLE: "True"}
        clients = [
            subprocess.Popen([sys.executable, "-c", CLIENT], env=environment, stdout=subprocess.PIPE, text=True)
            for _ in range(2)
        ]
        printed = [client.stdout.readline().split() for client in clients if client.stdout is not None]
        assert sorted(printed) == [["1", "False"], ["2", "False"]], "one store for both, and no Lightning"
        clients[0].kill()
        time.sleep(4)
        assert server.poll() is None, "one client is left"
        clients[1].kill()
        start = time.monotonic()
        assert server.wait(LIMIT) == 0
        assert time.monotonic() - start < SOON
        for client in clients:
            client.wait()


@pytest.mark.long
def test_the_store_exits_if_no_client_connects() -> None:
    command = [sys.executable, "-m", "lightning_gossip", "store", "--port", "0", "--wait", "0.5"]
    assert subprocess.run(command, capture_output=True, timeout=LIMIT).returncode == 0


def test_bad_ports_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["store", "--port", "70000"]) == 1
    assert "`port` must be an integer from 0 to 65535, got 70000" in capsys.readouterr().err


def test_connecting_without_the_variable_explains_how_to_start_a_store() -> None:
    what = r"(?s)lightning-gossip store --port PORT.*TORCHELASTIC_USE_AGENT_STORE=True"
    with pytest.raises(RuntimeError, match=what):
        connect("127.0.0.1", 1, timedelta(seconds=1))


class Cleared(HashStore):
    """A store whose key is deleted between `check` and `get`, with the reply that a server gives in that case."""

    def check(self, keys: list[str]) -> bool:
        return True

    def get(self, key: str) -> bytes:
        return b""


def test_a_key_that_is_deleted_after_a_check_has_no_value() -> None:
    store = HashStore()
    assert value_of(store, "word") is None
    store.set("word", "1:2")
    assert value_of(store, "word") == b"1:2"
    assert value_of(Cleared(), "word") is None


class Vanishing(HashStore):
    """A store from which another process deletes each key right after a successful `check`."""

    def __init__(self, **values: str) -> None:
        super().__init__()
        self.set_timeout(timedelta(seconds=1))
        for key, value in values.items():
            self.set(key, value)

    def check(self, keys: list[str]) -> bool:
        found = super().check(keys)
        for key in keys:
            self.delete_key(key)
        return found


def test_reading_a_key_does_not_wait_if_it_is_deleted_meanwhile() -> None:
    assert value_of(Vanishing(word="1:2"), "word") in (b"1:2", None)


def decision(coordinator: ElasticCoordinator) -> str:
    return coordinator.decision_of(1, str, otherwise="0")


def reason(coordinator: ElasticCoordinator) -> str:
    """Return the reason for the barrier that the other ranks entered."""

    def follow(reason: str) -> None:
        raise LookupError(reason)

    with pytest.raises(LookupError) as found:
        coordinator.wait_for_all("the end", follow)
    return str(found.value)


@pytest.mark.parametrize(
    ("key", "value", "read", "expected"),
    [("meet/0/word", "7", decision, "7"), ("meet/1/arrivals", '[1, "validation"]\n', reason, "validation")],
)
def test_a_disconnected_rank_does_not_wait_for_keys_that_others_delete(
    key: str, value: str, read: Callable[[ElasticCoordinator], str], expected: str
) -> None:
    store = HashStore()
    coordinator = ElasticCoordinator(lambda: store, 0, 2, TIMEOUT, FaultTolerance(process="host|1|0"))
    try:
        coordinator._store = Vanishing(**{key: value})
        assert read(coordinator) == expected
    finally:
        coordinator._store = store
        coordinator.close()


def test_a_deleted_key_has_no_value_on_a_tcp_store() -> None:
    server = TCPStore("127.0.0.1", 0, None, True, wait_for_workers=False)
    server.set("word", "1:2")
    was_read = threading.Event()

    def remove() -> None:
        was_read.wait(LIMIT)
        server.delete_key("word")
        server.set("word", "")

    remover = threading.Thread(target=remove)
    remover.start()
    assert value_of(server, "word") == b"1:2"
    was_read.set()
    remover.join()
    assert value_of(server, "word") is None


@pytest.mark.linux
def test_the_number_of_connections_is_zero_without_any(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens in a container or network namespace in which the store is the first server."""
    (tmp_path / "tcp").write_text("  sl  local_address rem_address   st\n")
    monkeypatch.setattr(run_store, "Path", lambda _, name: tmp_path / name)
    assert run_store._count(29500, "ESTABLISHED") == 0


def test_a_later_process_group_shares_the_store_that_an_earlier_one_has_left() -> None:
    timeout = TIMEOUT
    first = run_store.listen("127.0.0.1", 0, timeout, share=True)
    first.add("groups", 1)
    assert run_store.listen("127.0.0.1", first.port, timeout, share=True).add("groups", 1) == 2
    with pytest.raises(OSError, match="is in use"):
        run_store.listen("127.0.0.1", first.port, timeout)


def test_the_store_ends_after_a_run_that_fits_between_two_counts_of_its_connections(monkeypatch) -> None:
    monkeypatch.setattr(run_store, "connections", lambda port: 0)
    monkeypatch.setattr(run_store, "_LINGER", 0.1)
    monkeypatch.setenv(VARIABLE, "True")
    port = free_port()
    server = threading.Thread(target=serve_store, args=(port, TIMEOUT, "127.0.0.1"), daemon=True)
    server.start()
    connect("127.0.0.1", port)
    run_store.disconnect("127.0.0.1", port)
    server.join(SOON)
    assert not server.is_alive()


def test_a_store_that_has_ended_leaves_the_handler_of_sigterm_as_it_was() -> None:
    before = signal.getsignal(signal.SIGTERM)
    try:
        serve_store(0, first=timedelta(0), host="127.0.0.1")
    finally:
        after = signal.signal(signal.SIGTERM, before)
    assert after is before
