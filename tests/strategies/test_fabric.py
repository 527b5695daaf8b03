"""Ranks launched by Fabric, each with its own replica; one of them is killed."""

import json
import signal
from pathlib import Path

import pytest
from helpers.environments import LEAN
from helpers.launched_programs import PROGRAMS, Forked
from helpers.process_list import kill, members
from helpers.waiting import LIMIT, until

from lightning_gossip import ReplicaFabricStrategy


@pytest.mark.long
@pytest.mark.launches
@pytest.mark.faults
@pytest.mark.parametrize("rank", [2, 0])
def test_the_other_ranks_continue_without_a_killed_rank(tmp_path: Path, rank: int) -> None:
    """The killed rank 0 is the launching process."""
    process = Forked([str(PROGRAMS / "fabric_members.py"), str(tmp_path), str(rank)], LEAN, str(tmp_path / "printed"))
    try:
        code = process.wait(LIMIT)
        until(lambda: not members(process.pid), look=0.1)
    finally:
        kill(members(process.pid))
    assert code == (-signal.SIGKILL if rank == 0 else 0), (tmp_path / "printed").read_text()[-3000:]
    others = [k for k in range(3) if k != rank]
    results = [json.loads((tmp_path / f"result_{k}.json").read_text()) for k in others]
    assert sorted(path.name for path in tmp_path.glob("result_*")) == [f"result_{k}.json" for k in others]
    assert [(result["members"], result["steps"]) for result in results] == [(others, 60)] * 2
    assert results[0]["weight"] == results[1]["weight"]


def test_survives_must_be_a_bool_and_needs_the_popen_start_method() -> None:
    with pytest.raises(ValueError, match="`start_method` must be 'popen' with `survives=True`, got 'fork'"):
        ReplicaFabricStrategy(survives=True, start_method="fork")
    with pytest.raises(ValueError, match="`survives` must be one of True, False; got 1"):
        ReplicaFabricStrategy(survives=1)  # type: ignore[arg-type]
