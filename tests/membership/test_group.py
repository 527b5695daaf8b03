"""torch's default group with fault tolerance: no rank waits for a lost member, even if its process is still running."""

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from helpers.forked_ranks import run_processes
from helpers.waiting import SOON, TIMEOUT

from lightning_gossip.coordination.barrier import Barrier
from lightning_gossip.membership.process_groups import DefaultGroup

pytestmark = [pytest.mark.processes, pytest.mark.faults, pytest.mark.linux]


class Loss:
    """The loss of rank 1, as rank 0's control thread handles it: it records the loss and wakes the group."""

    def __init__(self, group: DefaultGroup) -> None:
        self._group = group
        self.seen = False

    def happen(self) -> None:
        self.seen = True
        self._group.wake(1)

    def after(self, called: Callable[..., Any]) -> Callable[..., Any]:
        """Return a wrapper that calls ``called`` and then triggers the loss."""

        def call(*args: Any, **kwargs: Any) -> Any:
            result = called(*args, **kwargs)
            self.happen()
            return result

        return call


def between_barrier_and_collective(group: DefaultGroup, loss: Loss) -> None:
    loss.happen()


def when_the_last_key_was_read(group: DefaultGroup, loss: Loss) -> None:
    """Lose the rank when there is no group to wake yet, and after the last check for a loss."""
    make = dist.init_process_group

    def made(*args: Any, **kwargs: Any) -> None:
        group.wake(1)
        make(*args, **kwargs)
        loss.seen = True

    dist.init_process_group = made


def before_the_timeout_is_set(group: DefaultGroup, loss: Loss) -> None:
    dist.set_timeout = loss.after(dist.set_timeout)


def within_the_collective(group: DefaultGroup, loss: Loss) -> None:
    dist.all_reduce = before(loss.happen, dist.all_reduce)


def before(first: Callable[[], None], called: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        first()
        return called(*args, **kwargs)

    return call


@pytest.mark.cases("between_barrier_and_collective-False")
@pytest.mark.parametrize(
    ("moment", "new_group"),
    [
        (between_barrier_and_collective, False),
        (within_the_collective, False),
        (between_barrier_and_collective, True),
        (when_the_last_key_was_read, True),
        (before_the_timeout_is_set, True),
        (within_the_collective, True),
    ],
)
def test_no_rank_waits_for_a_lost_rank(
    tmp_path: Path, moment: Callable[[DefaultGroup, Loss], None], new_group: bool
) -> None:
    """Rank 1 passes a barrier and then does nothing; rank 0 uses the earlier group or a new one."""

    def body(rank: int) -> float:
        store: Any = dist.distributed_c10d._get_default_store()
        dist.barrier()
        dist.destroy_process_group()
        group = DefaultGroup(rank)
        loss = Loss(group)

        def attempt(number: int) -> None:
            with group.collective():
                group.update(Barrier(0, False, False, number, (0, 1), (0, 0)), store, lambda: loss.seen, TIMEOUT)
                if rank == 0:
                    dist.all_reduce(torch.ones(1))

        if not new_group:
            with group.collective():
                group.update(Barrier(0, False, False, 1, (0, 1), (0, 0)), store, lambda: False, TIMEOUT)
                dist.all_reduce(torch.ones(1))
        if rank == 0:
            moment(group, loss)
        began = time.monotonic()
        if rank == 1:
            with suppress(RuntimeError):  # if rank 0 closed the group before it was complete
                attempt(2)
            store.wait(["through"], TIMEOUT)
            store.set("seen", "")
            return 0.0
        with pytest.raises(RuntimeError):
            attempt(2)
        seconds = time.monotonic() - began
        store.set("through", "")
        store.wait(["seen"], TIMEOUT)  # this process hosts the store
        return seconds

    seconds, _ = run_processes(tmp_path, 2, body)
    assert seconds < SOON
