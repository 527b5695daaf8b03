"""Plain data travels with ``weights_only=True``, and a script's own objects are pickled."""

import pickle
from fractions import Fraction

import pytest
from helpers.forked_ranks import run_processes

from lightning_gossip.coordination.collectives import gathered, gathered_plain


@pytest.mark.forks
def test_only_a_plain_gather_rejects_objects(tmp_path):
    def body(rank):
        assert gathered_plain((rank, ["name"], None)) == [(0, ["name"], None), (1, ["name"], None)]
        assert gathered(Fraction(rank)) == [0, 1]
        with pytest.raises(pickle.UnpicklingError):
            gathered_plain(Fraction(rank))

    run_processes(tmp_path, 2, body)
