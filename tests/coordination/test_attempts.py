"""Several attempts of one run share a store that outlives them: their keys stay separate, also on several nodes."""

import threading
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta

import pytest
from helpers.waiting import LIMIT, TIMEOUT
from torch.distributed import HashStore, Store, TCPStore

from lightning_gossip.coordination.store.attempts import agree, prefix, store_of_attempt, store_of_group

RANKS = 3
SHORT = timedelta(seconds=0.3)


def names(store: Store, ranks: Iterable[int], timeout: timedelta = TIMEOUT, run: str | None = None) -> list[str]:
    """Return the names on which ``ranks`` agree; each rank is a newly started process."""
    with ThreadPoolExecutor(RANKS) as pool:
        return list(pool.map(lambda rank: agree(store, rank, RANKS, timeout, run), ranks))


@pytest.mark.parametrize("started", [(0, 1, 2), (0,), (1, 2), ()], ids=str)
def test_a_new_attempt_gets_a_new_name_whichever_ranks_started_before(started: tuple[int, ...]) -> None:
    store = HashStore()
    [first] = set(names(store, range(RANKS)))
    if len(started) == RANKS:
        [broken] = set(names(store, started))
    else:
        broken = first
        if started:
            with pytest.raises(RuntimeError, match=r"not all 3 ranks have started within 0\.3 s"):
                names(store, started, SHORT)
    [last] = set(names(store, range(RANKS)))
    assert last not in (first, broken)


def test_a_restarted_rank_rejoins_a_run_that_continues_without_it() -> None:
    store, ended = HashStore(), threading.Event()
    [running] = set(names(store, range(RANKS), run="fit"))

    def live() -> None:
        while not ended.wait(0.02):
            store.add(f"{running}/fit/alive/0", 1)

    store.add(f"{running}/fit/alive/0", 1)
    thread = threading.Thread(target=live)
    thread.start()
    try:
        assert names(store, [2], run="fit") == [running]
        store.set(f"{running}/fit/stop", "")  # the other ranks end, and will be restarted
        with ThreadPoolExecutor(RANKS) as pool:
            waiting: Future[str] = pool.submit(agree, store, 2, RANKS, TIMEOUT, "fit")
            assert not waiting.done()
            [restarted] = {*names(store, [0, 1], run="fit"), waiting.result(LIMIT)}
    finally:
        ended.set()
        thread.join()
    assert restarted != running
    assert names(store, [1], SHORT, run="fit") == [restarted], (
        "no other rank starts; in that run it learns how the run ended"
    )


@pytest.fixture
def by_torchrun(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    variables = {"RUN_ID": "run", "RESTART_COUNT": "0", "USE_AGENT_STORE": "True"}
    for name, value in variables.items():
        monkeypatch.setenv(f"TORCHELASTIC_{name}", value)
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("GROUP_WORLD_SIZE", "1")
    return monkeypatch


def test_an_attempt_does_not_see_the_keys_of_the_previous_one(by_torchrun: pytest.MonkeyPatch) -> None:
    store = HashStore()
    store_of_attempt(store).set("stop", "SIGTERM")
    assert store_of_attempt(store).check(["stop"]), "the same attempt sees the key"
    by_torchrun.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    assert not store_of_attempt(store).check(["stop"])


def test_a_process_group_does_not_see_the_keys_of_an_earlier_one(by_torchrun: pytest.MonkeyPatch) -> None:
    agent = TCPStore("127.0.0.1", 0, None, True, wait_for_workers=False)
    by_torchrun.setenv("MASTER_ADDR", "127.0.0.1")
    by_torchrun.setenv("MASTER_PORT", str(agent.port))
    before, after = store_of_group(), store_of_group()
    assert before is not None
    assert after is not None
    before.set("0", "an address")
    assert not after.check(["0"])


def test_attempts_have_a_prefix_only_if_one_agent_starts_all_ranks(by_torchrun: pytest.MonkeyPatch) -> None:
    store = HashStore()
    assert prefix(world_size=2)
    assert not prefix(world_size=4), "each rank has its own agent: the other ranks continue"
    assert store_of_attempt(store, world_size=4) is store
    by_torchrun.setenv("TORCHELASTIC_USE_AGENT_STORE", "False")
    assert not prefix(), "rank 0 hosts the store, which ends with it"
