"""torchrun's `--max-restarts`: one rank fails, all restart, resume from the last checkpoint and finish training."""

from pathlib import Path
from typing import Any

import pytest
from helpers.torchrun_restarts import run_attempts

pytestmark = [pytest.mark.forks, pytest.mark.faults]

KILLED, RAISED = ("--fault", "SIGKILL:1:20"), ("--fault", "raise:0:20")  # in the third of four epochs


def assert_both_finished(ranks: list[dict[str, Any]], attempt: int = 1) -> None:
    assert [(rank["attempt"], rank["epochs"]) for rank in ranks] == [(attempt, 4)] * 2
    assert ranks[0]["state"] == ranks[1]["state"], "both hold the consensus model"


@pytest.mark.long
def test_a_restarted_training_equals_an_unbroken_one(tmp_path: Path) -> None:
    unbroken = run_attempts(tmp_path / "unbroken", "restarted.py")
    restarted = run_attempts(tmp_path / "restarted", "restarted.py", *KILLED)
    assert_both_finished(unbroken, attempt=0)
    assert_both_finished(restarted)
    assert restarted[0]["state"] == unbroken[0]["state"]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("strategy", "options"),
    [
        ("ElasticGossip", KILLED),
        ("ElasticGossip", (*RAISED, "--min-replicas", 1)),
        ("DiLoCo", RAISED),
        ("DiLoCo", (*KILLED, "--min-replicas", 1)),
        ("Downpour", KILLED),
        ("Downpour", (*RAISED, "--min-replicas", 1)),
    ],
)
@pytest.mark.launches
def test_every_strategy_finishes_after_a_restart(tmp_path: Path, strategy: str, options: tuple[Any, ...]) -> None:
    ranks = run_attempts(tmp_path, "restarted.py", "--strategy", strategy, *options, as_a_user=True)
    assert_both_finished(ranks)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [(), ("--min-replicas", 1, "--await-restart")],
    ids=["all", "min_replicas"],
)
def test_nodes_that_count_their_restarts_differently(tmp_path: Path, options: tuple[Any, ...]) -> None:
    """torchrun counts only the restarts of the node whose rank has failed."""
    ranks = run_attempts(tmp_path, "restarted.py", *KILLED, *options, nodes=2)
    assert [rank["epochs"] for rank in ranks] == [4, 4]
    assert ranks[0]["state"] == ranks[1]["state"]


@pytest.mark.long
def test_a_node_that_is_restarted_alone_rejoins_the_others(tmp_path: Path) -> None:
    """With `--node-rank` torchrun restarts the ranks of one node; with `min_replicas` the others continue."""
    options = ("--min-replicas", 1, "--await-return")
    ranks = run_attempts(tmp_path, "restarted.py", *KILLED, *options, nodes=2, static=True)
    assert [rank["attempt"] for rank in ranks] == [0, 1]
    assert ranks[0]["state"] == ranks[1]["state"]
    assert float((tmp_path / "returned").read_text()) < 60, "it does not wait for ranks that did not restart"


@pytest.mark.long
def test_a_failure_after_fit_does_not_end_the_next_attempt(tmp_path: Path) -> None:
    """With `min_replicas`, a rank that joins after the end of training exits with code 0."""
    ranks = run_attempts(tmp_path, "restarted.py", "--min-replicas", 1, "--fail-after-fit")
    assert_both_finished(ranks)


@pytest.mark.long
def test_ranks_of_an_attempt_log_into_one_folder(tmp_path: Path) -> None:
    ranks = run_attempts(tmp_path, "restarted.py", *KILLED, "--log")
    for number in range(2):
        folder = tmp_path / "logs" / f"version_{number}"
        assert sorted(path.name for path in folder.glob("rank_*")) == ["rank_0", "rank_1"]
    assert [rank["log_dir"] for rank in ranks] == [str(folder)] * 2


@pytest.mark.long
@pytest.mark.parametrize("kind", ["fabric", "store", "group"])
def test_loops_without_a_trainer(tmp_path: Path, kind: str) -> None:
    """torch cannot create a default group with the store keys of the last attempt; the variable avoids this."""
    environment = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"} if kind == "group" else {}
    ranks = run_attempts(tmp_path, "restarted_loop.py", kind, **environment)
    assert [(rank["attempt"], rank["first"]) for rank in ranks] == [(1, 2)] * 2
    assert ranks[0]["state"] == ranks[1]["state"]
