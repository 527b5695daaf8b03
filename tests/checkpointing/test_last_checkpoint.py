"""Which rank's checkpoint counts, from what each has found on its disk."""

import pytest

from lightning_gossip.checkpointing.last import Offer, Stored, first_rank, furthest, furthest_rank, warn_of_better
from lightning_gossip.checkpointing.lineage import Candidate

EMERGENCY = "last-emergency-0123abcd-host.ckpt"
NOTHING = Offer(None, None, None)


def offer(step, run=None, **others):
    candidate = run and tuple(Candidate(run, True, 0, False, step, True))
    return Offer("last.ckpt", step, (step, "last.ckpt"), candidate, **others)


@pytest.mark.parametrize("choose", [first_rank, furthest_rank])
def test_no_rank_counts_without_a_checkpoint(choose):
    assert choose({0: NOTHING, 1: NOTHING}) is None


@pytest.mark.parametrize(("run", "source"), [(None, 3), (1, 2), (7, 3)], ids=["unknown", "same run", "other run"])
def test_the_first_rank_gives_way_only_to_its_own_run(run, source):
    assert first_rank({1: NOTHING, 3: offer(4, run=1), 2: offer(8, run=run)}) == source


def test_the_furthest_checkpoint_is_not_a_torn_one():
    assert furthest_rank({0: offer(4), 1: offer(8), 2: offer(8), 3: offer(12, is_torn=True)}) == 1
    assert furthest([Stored(4, EMERGENCY), Stored(4, "a"), Stored(8, "b")], torn={"b"}) == Stored(4, "a")


@pytest.mark.parametrize(
    ("first", "source", "message"),
    [(NOTHING, None, "rank 1 has an emergency checkpoint"), (offer(4), 0, "rank 1 has a newer"), (offer(8), 0, "")],
)
def test_a_better_checkpoint_gets_a_warning(caplog, first, source, message):
    warn_of_better({0: first, 1: Offer(None, None, (8, EMERGENCY))}, source)
    assert message in caplog.text
    assert len(caplog.records) == bool(message)
