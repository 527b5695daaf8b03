"""Separate store keys for each attempt of a run that torchrun restarts.

With ``torchrun --max-restarts``, the first rank that fails ends the others, and all start again. The agent's store
remains, with the last attempt's stop message, barriers and the addresses of its processes. Therefore the keys of each
attempt have their own prefix.

On one node the prefix contains torchrun's ``TORCHELASTIC_RESTART_COUNT``. On several nodes this count can differ: a
node that restarts because another one failed does not increase it. There the ranks agree on a name, see :func:`agree`.
``lightning-gossip run`` has a new store for each attempt, so its ranks need no agreement.
"""

import hashlib
import itertools
import os
import time
import uuid
from collections.abc import Iterable
from datetime import timedelta

from torch.distributed import PrefixStore, Store, is_torchelastic_launched

from lightning_gossip.coordination.scaling import FEW
from lightning_gossip.coordination.store.watch import StoreWatch, client
from lightning_gossip.host import forwarding

_PREFIX = "lightning_gossip/attempt"
_START = timedelta(minutes=5)
_PAUSE = 0.05  # seconds between two looks at what the other ranks have written
_LAST = "last"  # the key of the last attempt's name

_AGREED = "LIGHTNING_GOSSIP_ATTEMPT"
"""Environment variable with the name on which the nodes have agreed; processes that this one starts inherit it."""

_groups = itertools.count()  # default groups of this process; the same on all ranks


def prefix(world_size: int | None = None) -> str:
    """Return the prefix of this attempt's keys; empty if the store has no other attempts.

    On several nodes it is empty until :func:`store_of_attempt` has been called.

    Args:
        world_size: number of ranks of the run; by default all that torchrun has started.
    """
    name = _name() if _shares_store(world_size) else ""
    return f"{_PREFIX}/{name}/" if name else ""


def store_of_attempt(
    store: Store, world_size: int | None = None, timeout: timedelta = _START, run: str | None = None
) -> Store:
    """Return this attempt's part of ``store``; all of it if it has no other attempts.

    On several nodes the first call in a process waits for all ranks.

    Args:
        store: the store of the run, on a connection that no other call blocks.
        world_size: see :func:`prefix`.
        timeout, run: see :func:`agree`.

    Raises:
        RuntimeError: if some rank does not start within ``timeout``.
    """
    if not _shares_store(world_size):
        return store
    attempts = PrefixStore(_PREFIX, store)
    if forwarding.own_address() or not _has_several_nodes():
        attempts.set(_LAST, _name())
    elif _AGREED not in os.environ:
        rank = int(os.environ["RANK"])
        started = int(os.environ["WORLD_SIZE"])
        with StoreWatch(store, timeout):
            os.environ[_AGREED] = agree(attempts, rank, started, timeout, run)
    return PrefixStore(_name(), attempts)


def store_of_group(timeout: timedelta = _START) -> Store | None:
    """Return an unused part of the store of torchrun's agent, for ``init_process_group``; None if there is no agent.

    Without it, torch would read addresses of the last attempt's processes there, or of a group that has been destroyed,
    and could not connect. Call it on all ranks, before each group.

    Raises:
        RuntimeError: as :func:`store_of_attempt`.
    """
    if not _shares_store():
        return None
    store = client(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), timeout)
    return PrefixStore(f"group/{next(_groups)}", store_of_attempt(store, timeout=timeout))


def is_over(host: str, port: str, timeout: timedelta) -> bool:
    """Whether a later attempt than this process's has begun at the store at that address."""
    return _shares_store() and PrefixStore(_PREFIX, client(host, int(port), timeout)).get(_LAST).decode() != _name()


def _shares_store(world_size: int | None = None) -> bool:
    """Whether torchrun's agent holds the store, and has started all ranks of the run: else it cannot restart them."""
    is_held = is_torchelastic_launched() and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    return is_held and (world_size is None or world_size <= int(os.environ["WORLD_SIZE"]))


def _has_several_nodes() -> bool:
    return os.environ.get("GROUP_WORLD_SIZE", "1") != "1"


def _name() -> str:
    """Return the name of this attempt; empty before the nodes have agreed on it."""
    if forwarding.own_address():
        return "0"
    return os.environ.get(_AGREED, "") if _has_several_nodes() else os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")


def agree(store: Store, rank: int, world_size: int, timeout: timedelta, run: str | None = None) -> str:
    """Return a name that only the current processes of all ranks share, however many there were before them.

    Each rank writes a random token. The name is the hash of all tokens, and is valid once every rank has written that
    it has read them. A process that ended before this one started cannot have read this one's token, so its values
    never count.

    Args:
        store: the store of all attempts, on a connection that no other call blocks.
        world_size: number of ranks.
        timeout: how long to wait for the other ranks.
        run: prefix of a run that continues without lost ranks. While it does, a restarted rank gets the name of the
            other ranks, to rejoin them; also after ``timeout``.

    Raises:
        RuntimeError: if some rank does not start within ``timeout``; not with ``run``.
    """
    everybody = range(world_size)
    last = store.get(_LAST).decode() if store.check([_LAST]) else "first"
    in_turn = itertools.cycle(everybody)
    beats = dict[int, int]()
    deadline = time.monotonic() + timeout.total_seconds()
    store.set(f"token/{rank}", uuid.uuid4().hex)
    while True:
        if tokens := _values(store, [f"token/{k}" for k in everybody]):
            name = hashlib.sha256(b" ".join(tokens)).hexdigest()[:16]
            store.set(f"read/{rank}", name)
            if set(_values(store, [f"read/{k}" for k in everybody])) == {name.encode()}:
                store.set(_LAST, name)
                return name
        is_late = time.monotonic() > deadline
        some = itertools.islice(in_turn, min(FEW, world_size))
        if run is not None and (is_late or _continues(store, f"{last}/{run}", some, beats)):
            return last
        if is_late:
            raise RuntimeError(
                f"rank {rank}: not all {world_size} ranks have started within {timeout.total_seconds():g} s."
                " Look at the output of the other nodes"
            )
        time.sleep(_PAUSE * max(1, world_size / FEW))  # each look has a key of every rank


def _values(store: Store, keys: list[str]) -> list[bytes]:
    """Return the values of ``keys``; none if one is not there yet."""
    return store.multi_get(keys) if store.check(keys) else []


def _continues(store: Store, run: str, ranks: Iterable[int], beats: dict[int, int]) -> bool:
    """Whether one of ``ranks`` is alive in ``run``, and has not been told to stop; ``beats`` keeps the first looks."""
    keys = {rank: f"{run}/alive/{rank}" for rank in ranks}
    now = {rank: store.add(key, 0) for rank, key in keys.items() if store.check([key])}
    changed = [rank for rank, beat in now.items() if beats.setdefault(rank, beat) != beat]
    return bool(changed) and not store.check([f"{run}/stop"])
