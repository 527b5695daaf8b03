"""The relay's barrier at start-up, which lets ranks wait for a slow node before any of their own timeouts begins."""

from collections.abc import Mapping, Sequence

from lightning_gossip.host.forwarding import Stage
from lightning_gossip.tools.run.messages import RankStatus, ranks_of


class StartFailed(Exception):
    """The ranks that wait cannot start."""


class StartBarrier:
    """Decides when ranks may pass each :class:`~lightning_gossip.host.forwarding.Stage`.

    Ranks wait for all running ranks of the connected nodes, and for further nodes if they need more ranks than these.

    Args:
        wait: seconds after the first arrival until ranks start without the others, or fail if they cannot.
        quiet: seconds of waiting before there is a :attr:`notice`.

    Attributes:
        stage, absent, notice: see :class:`~.messages.State`.
    """

    def __init__(self, wait: float, quiet: float) -> None:
        self._wait = wait
        self._quiet = quiet
        self._since: float | None = None
        self.stage = 0
        self.notice = ""
        self.absent: list[int] = []

    def update(
        self, statuses: Mapping[int, RankStatus], sizes: Sequence[int], hosts: Mapping[int, str], now: float
    ) -> None:
        """Let the waiting ranks pass if they can.

        Args:
            statuses: the statuses by rank, without the ranks whose node may still join.
            sizes: the number of ranks on each node.
            hosts: the names of the connected nodes, by number.
            now: the time in seconds.

        Raises:
            StartFailed: if too many ranks have exited, or too few have arrived in time.
        """
        exited = {rank for rank, status in statuses.items() if status.exit_code is not None}
        waiting = {rank: each for rank, each in statuses.items() if each.stage > self.stage and rank not in exited}
        self.notice = ""
        if not waiting:
            self._since = None
            return
        if self._since is None:
            self._since = now
        world_size = sum(sizes)
        is_late = now - self._since > self._wait
        stage = min(status.stage for status in waiting.values())
        needed = min(world_size, max(status.min_ranks or world_size for status in waiting.values()))
        missing = [node for node in range(len(sizes)) if set(ranks_of(node, sizes)) - waiting.keys() - exited]
        if len(waiting) >= needed:
            missing = [node for node in missing if node in hosts]
            if is_late or not missing:
                self.stage, self._since = stage, None
                self.absent = [rank for rank in range(world_size) if rank not in waiting]
                return
        goal = "the start of training" if stage == Stage.TRAINING else "`init_process_group`"
        if world_size - len(exited) < needed:
            raise StartFailed(f"rank {min(exited)} has exited before {goal}, where the other ranks wait for it")
        names = ", ".join(f"node {node} ({hosts.get(node, 'not joined')})" for node in missing)
        if is_late:
            raise StartFailed(f"{names} did not reach {goal} within {self._wait:g} s. Raise `--wait` on node 0")
        if now - self._since >= self._quiet:
            self.notice = f"waiting up to {self._wait:g} s (`--wait`) for {names} to reach {goal}"
            if stage == Stage.TRAINING and set(missing) - hosts.keys():
                self.notice += ". To start earlier, set `min_replicas` to at most the number of replicas that are here"
