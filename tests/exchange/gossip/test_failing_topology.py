"""A user's topology raises an exception while the ranks compare their first rounds."""

import pytest
from helpers.thread_replicas import run_loops

from lightning_gossip import Gossip


class Table:
    """Each rank's first copy takes the next of ``lengths``."""

    def __init__(self, *lengths):
        self.take, self.length = list(lengths).pop, None

    def choices(self, step, world_size):
        if step > self.length:
            raise KeyError(f"graph_{step}.json of {id(self)}")
        return [1, 0]

    def __deepcopy__(self, memo):
        copy = Table()
        copy.length = self.length or self.take()
        return copy


def test_an_error_on_one_rank_is_named():
    with pytest.raises(Exception, match=r"on rank \d: .*`peers` raised KeyError.*graph_4.json.* in round 4"):
        run_loops(2, lambda loop: None, Gossip, peers=Table(3, 100))


def test_ranks_whose_topologies_end_in_the_same_round_train():
    def body(loop):
        loop.train(3)
        return loop.replicas.stats.exchanges

    assert run_loops(2, body, Gossip, peers=Table(3, 3)) == [3, 3]
