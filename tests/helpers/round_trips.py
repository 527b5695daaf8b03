"""Count, without a clock, the round trips for which a rank's training thread waits if the store and the others are far.

A request to the store counts if it has an answer. One that a rank repeats while it waits for a slower rank counts once.
What happens inside torch counts as much as it takes between two ranks; gloo's rings take more steps among more ranks.
"""

import threading
from functools import wraps

import torch.distributed as dist

from lightning_gossip.coordination.barrier import Heartbeats
from lightning_gossip.coordination.coordinator import Coordinator
from lightning_gossip.coordination.elastic.joining import ElasticCoordinator
from lightning_gossip.coordination.posted_rounds import PostedRounds
from lightning_gossip.coordination.store import watch
from lightning_gossip.membership import process_groups
from lightning_gossip.trainer.launch import connecting

ANSWERED = ("get", "add", "check", "compare_set", "wait", "multi_get", "delete_key", "num_keys")

INSIDE_TORCH = [
    (watch, "_in_time", 2),  # a connection to the store: TCP's handshake, and torch's ping
    (connecting, "client", 3),  # the first one, after a probe
    (dist, "init_process_group", 7),  # gloo waits for the other's host and address, reads them, and connects
    (process_groups, "gloo_group", 7),
    # the receiver says that it is ready, and the data follow
    *((dist.ProcessGroup, name, 1) for name in ("allgather", "broadcast", "barrier")),
    (dist, "all_to_all_single", 1),  # the group's method for it depends on the version of torch
    (dist.ProcessGroup, "allreduce", 2),
]

ONLY_WHILE_A_RANK_IS_LATE = [
    (Heartbeats, "silence"),
    (Coordinator, "has_left"),
    (ElasticCoordinator, "_declare_late"),
    (PostedRounds, "poll"),
]


class RoundTrips:
    """Counts in this process and in its forks, each for itself."""

    def __init__(self, monkeypatch):
        self._trips, self._asked, self._inside = [], set(), False
        self._monkeypatch = monkeypatch
        for name in ANSWERED:
            self._watch(dist.Store, name, lambda name, _, *arguments: self._ask(f"{name} {arguments[:1]}"))
        self._watch(dist.Store, "append", lambda *_: self._asked.clear())
        for owner, name, trips in [*INSIDE_TORCH, *((*each, 0) for each in ONLY_WHILE_A_RANK_IS_LATE)]:
            self._watch(owner, name, lambda name, *_, trips=trips: self._trips.extend([name] * trips))

    def take(self):
        """Return the round trips since the last call, each in a few words."""
        trips, self._trips, self._asked = self._trips, [], set()
        return trips

    def _ask(self, request):
        waits_first = request.startswith(("get", "multi_get"))  # torch asks for a value after it has waited for the key
        self._trips += [request] * (request not in self._asked) * (1 + waits_first)
        self._asked.add(request)

    def _watch(self, owner, name, note):
        function = getattr(owner, name)

        @wraps(function)
        def watched(*arguments, **options):
            if self._inside or threading.current_thread() is not threading.main_thread():
                return function(*arguments, **options)
            note(name, *arguments)
            self._inside = True
            try:
                return function(*arguments, **options)
            finally:
                self._inside = False

        self._monkeypatch.setattr(owner, name, watched)


def longest(ranks, phase):
    """Return the round trips of a phase on the rank that has most."""
    return max((rank[phase] for rank in ranks), key=len)
