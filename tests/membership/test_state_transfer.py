"""State transfer to a joining rank: it leaves no threads or keys, and corrupt data ends the link."""

import threading
import tracemalloc
from contextlib import closing
from datetime import timedelta
from typing import Any

import pytest
import torch
from helpers.forked_ranks import run_processes
from helpers.proxied_links import ProxiedLinks
from helpers.waiting import LIMIT, TIMEOUT, until
from torch.distributed import HashStore

from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.membership import state_transfer
from lightning_gossip.transport.header import LinkError
from lightning_gossip.transport.link import Link, link_device


def joining_end(store: HashStore, incarnation: int) -> Link:
    return Link(store, link_device(), f"joining2.{incarnation}", "donor0", TIMEOUT)


def fetch(link: Link) -> Any:
    return link.submit(lambda: state_transfer._receive(link))


def test_a_finished_transfer_leaves_no_threads_or_keys() -> None:
    store, earlier = HashStore(), _links()
    for incarnation in range(3):
        state = {"theta": torch.full((5,), float(incarnation))}
        donors = state_transfer.donor_link(store, 0, 2, incarnation, TIMEOUT)
        sent = state_transfer.serve(donors, 7, lambda state=state: state)  # type: ignore[misc]
        joining = joining_end(store, incarnation)
        assert torch.equal(fetch(joining).result(LIMIT)["theta"], state["theta"])
        sent.result(LIMIT)
        joining.close()
        until(lambda donors=donors: donors.has_ended)  # type: ignore[misc]
    until(lambda: _links() <= earlier)
    assert store.num_keys() == 0


def test_the_donor_holds_one_piece_of_the_file_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_transfer, "_CHUNK", 2**18)
    store, state = HashStore(), {"theta": torch.randn(2**22 + 3)}
    tracemalloc.start()  # sees files in memory, but not tensors
    try:
        state_transfer.serve(state_transfer.donor_link(store, 0, 2, 0, TIMEOUT), 7, lambda: state)
        until(lambda: store.num_keys() > 0)  # the donor has something to send
        assert tracemalloc.get_traced_memory()[1] < state["theta"].nbytes / 4
    finally:
        tracemalloc.stop()
    joining = joining_end(store, 0)
    assert torch.equal(fetch(joining).result(LIMIT)["theta"], state["theta"])
    joining.close()


def test_a_wrong_checksum_ends_the_link_on_both_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_transfer, "_CHUNK", 100)  # the donor is in the middle of the file
    store = HashStore()
    donors = state_transfer.donor_link(store, 0, 2, 0, TIMEOUT)
    sent = state_transfer.serve(donors, 7, lambda: {"theta": torch.zeros(5)})
    joining = joining_end(store, 0)

    def wrong_checksum(payload: Any) -> int:
        return 7 if threading.current_thread().name.startswith("link-joining") else 8

    monkeypatch.setattr(state_transfer, "_checksum", wrong_checksum)
    with pytest.raises(LinkError, match="did not arrive whole"):
        fetch(joining).result(LIMIT)
    with pytest.raises(RuntimeError):
        sent.result(LIMIT)
    until(lambda: donors.has_ended and joining.has_ended)


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.parametrize("chunk", [2**14, 2**26], ids=["many chunks", "one chunk"])
def test_a_state_may_take_longer_than_the_timeout_while_it_arrives(tmp_path, monkeypatch, chunk):
    monkeypatch.setattr(state_transfer, "_CHUNK", chunk)
    timeout, state = timedelta(seconds=6), {"theta": torch.randn(400_000)}  # not a hang guard

    def body(rank):
        store = torch.distributed.distributed_c10d._get_default_store()
        with closing(Coordinator(store.clone, rank, 2, timeout)) as coordinator:
            if rank == 0:
                state_transfer.StateTransfer(coordinator, store).serve((1, 0), 7, state)
                assert coordinator.poll_partner(lambda: store.check(["joined"]) or None)
            else:
                proxy = ProxiedLinks(rate=100_000)
                torch.testing.assert_close(
                    state_transfer.state_of(coordinator.process_of(0), coordinator, store), state
                )
                assert proxy.forwarded > 2 * 100_000 * timeout.total_seconds()
                store.set("joined", "yes")
            coordinator.barrier("the end")

    run_processes(tmp_path, 2, body)


def _links() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name.startswith(("link-donor0", "link-joining2"))}
