"""Which node's checkpoint `ckpt_path="last"` takes."""

import pytest

from lightning_gossip.checkpointing.lineage import Candidate, best_of_run

EMERGENCY = Candidate(run=7, is_complete=True, resumes=0, is_of_signal=False, step=9, is_regular=False)


@pytest.mark.parametrize(
    ("other", "best"),
    [({"step": 10}, 0), ({"step": 11}, 1), ({"step": 10, "is_regular": True}, 1), ({"step": 99, "run": 8}, 0)],
)
def test_a_step_that_a_partner_took_alone_is_no_lead(other, best):
    assert best_of_run([EMERGENCY, EMERGENCY._replace(**other)], first=0) == best
