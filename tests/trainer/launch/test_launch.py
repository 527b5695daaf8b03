"""Real processes: every way to start them, and every way in which they end.

These tests cover what happens between processes: launchers, signals, exit codes, and that no process remains. All other
tests run ranks as threads (threaded_ranks.py) or as forks (forked_fit.py).
"""

import os
import re
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.launched_programs import Ended, Process, Program, wait_for
from helpers.printed_changes import without_steps
from helpers.waiting import LIMIT

pytestmark = [pytest.mark.launches, pytest.mark.faults]


def program(*arguments: Any, **options: Any) -> pytest.MarkDecorator:
    """Return a function ``ended`` that runs :class:`Program` with the given arguments and returns its result."""
    name = " ".join(map(str, arguments))
    return pytest.mark.parametrize("ended", [Program(arguments, **options)], indirect=True, ids=[name])


@pytest.fixture
def ended(request: pytest.FixtureRequest, tmp_path: Path) -> Ended:
    return request.param.run(tmp_path)


@pytest.fixture(autouse=True)
def _no_shared_temporary_files() -> Iterator[None]:
    before = set(Path(tempfile.gettempdir()).glob("*.temp.ckpt"))
    yield
    assert set(Path(tempfile.gettempdir()).glob("*.temp.ckpt")) == before


# -- starts -----------------------------------------------------------------------------------------------------------


def assert_fitted_twice(ended: Ended, strategy: str) -> None:
    assert ended.code == 0, ended.printed
    ranks = ended.results(strategy)
    made = [rank["step"] for rank in ranks]
    assert sum(made) == 2 * 48, "the step counter continues in the second fit"
    assert strategy == "downpour" or made == [48] * 2, "all other strategies give each rank equal shards"
    for rank in ranks:
        assert rank["state"] == ranks[0]["state"], "all hold the consensus model"
        assert rank["accuracy"] == ranks[0]["accuracy"]
        assert rank["accuracy"] > 0.9 or strategy == "downpour", "the accuracy under Downpour depends on timing"


@program("--strategy", "elastic_gossip", "--devices", 2, "--fits", 2, as_a_user=True, lean=True)
def test_gossip_starts_the_program_again_and_fits_twice(ended: Ended) -> None:
    """Names of strategies that fork are tested in test_strategies.py."""
    assert_fitted_twice(ended, "elastic_gossip")


@pytest.mark.soak
@program("--strategy", "downpour", "--devices", 2, "--fits", 2, as_a_user=True)
def test_downpour_starts_the_program_again_and_fits_twice(ended: Ended) -> None:
    assert_fitted_twice(ended, "downpour")


@pytest.mark.soak
@program("--strategy", "gossip_spawn", "--devices", 2, as_a_user=True)
def test_gossip_spawn_fits_and_tests(ended: Ended) -> None:
    """Only the launching process survives the first fit, and Lightning refuses a second one."""
    assert_fitted_and_tested(ended, "gossip_spawn")


@pytest.mark.long
@program("--strategy", "elastic_gossip_spawn", "--devices", 2)
def test_elastic_gossip_spawn_fits_and_tests(ended: Ended) -> None:
    assert_fitted_and_tested(ended, "elastic_gossip_spawn")


def assert_fitted_and_tested(ended: Ended, strategy: str) -> None:
    assert ended.code == 0, ended.printed
    [launching] = ended.results(strategy)
    assert launching["accuracy"] > 0.9


@pytest.mark.soak
@program("--strategy", "elastic_gossip", "downpour", "--devices", 2, "--nodes", 2, nodes=2)
def test_torchrun_with_two_nodes_of_two_processes(ended: Ended) -> None:
    for strategy in ("elastic_gossip", "downpour"):
        ranks = ended.results(strategy)
        assert len(ranks) == 4
        assert all(rank["state"] == ranks[0]["state"] for rank in ranks), ended.printed
    assert all(rank["accuracy"] > 0.9 for rank in ended.results("elastic_gossip")), ended.printed


@pytest.mark.skipif(torch.cuda.device_count() < 2, reason="needs two GPUs")
@program("--accelerator", "cuda", "--devices", 2, as_a_user=True)
def test_nccl(ended: Ended) -> None:
    assert ended.code == 0, ended.printed


# -- exceptions and signals -------------------------------------------------------------------------------------------


@program("--fault", "raise:0:10", "--devices", 3)
def test_an_exception_on_rank_0_ends_all_with_its_cause(ended: Ended) -> None:
    assert_all_ended_with_the_cause(ended, 0)


@pytest.mark.long
@program("--fault", "raise:2:10", "--devices", 3)
def test_an_exception_on_another_rank_ends_all_with_its_cause(ended: Ended) -> None:
    assert_all_ended_with_the_cause(ended, 2)


def assert_all_ended_with_the_cause(ended: Ended, rank: int) -> None:
    assert ended.code == 1
    found = ended.endings()
    assert found.pop(rank)["type"] == "ValueError"
    assert len(found) == 2
    for ending in found.values():
        assert ending["text"] == f"rank {rank} stopped at step 10: ValueError: boom"
    assert "ValueError: boom" in ended.printed


@pytest.mark.long
@program("--fault", "setup:1:0", "--devices", 2)
def test_an_exception_before_training_ends_all(ended: Ended) -> None:
    assert ended.code == 1
    assert ended.endings()[0]["text"] == "rank 1 stopped at step 0: ValueError: boom in setup"


@pytest.mark.long
@program("--strategy", "elastic_gossip_spawn", "--fault", "raise:1:10", "--devices", 2)
def test_an_exception_under_spawn_ends_all(ended: Ended) -> None:
    assert ended.code == 1
    assert "ValueError: boom" in ended.printed


@pytest.mark.long
@program("--fault", "SIGTERM:0:10", "--devices", 2)
def test_sigterm_to_rank_0_ends_all(ended: Ended) -> None:
    assert_sigterm_ended_both(ended, 0)


@pytest.mark.long
@program("--fault", "SIGTERM:1:10", "--devices", 2)
def test_sigterm_to_another_rank_ends_all(ended: Ended) -> None:
    assert_sigterm_ended_both(ended, 1)


def assert_sigterm_ended_both(ended: Ended, rank: int) -> None:
    assert ended.code == 143, ended.printed
    found = ended.endings()
    assert {ending["type"] for ending in found.values()} == {"SIGTERMException"}
    assert len(found) == 2
    # the signal comes in step 11; the other rank may be one step ahead, and promises the end of its next one
    assert re.search(f"rank {rank} stopped at step 1[123]: it received SIGTERM", ended.printed)
    assert ended.printed.count("ending: ") == 1


@pytest.mark.long
@program("--fault", "SIGINT:1:10", "--devices", 2)
def test_sigint_to_one_rank_ends_all(ended: Ended) -> None:
    assert ended.code == 1
    found = ended.endings()
    assert {ending["type"] for ending in found.values()} == {"KeyboardInterrupt"}
    assert len(found) == 2


def press_ctrl_c(process: Process, out: Path) -> None:
    """Send SIGINT to every process of the foreground group at once, as a terminal does."""
    wait_for(process, out / "pid_1")
    time.sleep(1)
    os.killpg(process.pid, signal.SIGINT)


@program("--fault", "slow:0:0", "--epochs", 100, "--devices", 2, after=press_ctrl_c)
def test_ctrl_c_in_a_terminal_ends_all(ended: Ended) -> None:
    assert ended.code == 1
    assert {ending["type"] for ending in ended.endings().values()} == {"KeyboardInterrupt"}


def interrupt_the_first(process: Process, out: Path) -> None:
    wait_for(process, out / "pid_1")
    time.sleep(1)
    os.kill(process.pid, signal.SIGINT)


@pytest.mark.long
@program(
    *("--strategy", "gossip_spawn", "--fault", "slow:0:0", "--epochs", 100, "--devices", 2), after=interrupt_the_first
)
def test_sigint_to_the_launching_process_under_spawn_ends_all(ended: Ended) -> None:
    assert ended.code == 1


# -- lost processes ---------------------------------------------------------------------------------------------------


@program("--fault", "SIGKILL:2:10", "--devices", 4)
def test_ranks_that_wait_for_a_killed_rank_name_it(ended: Ended) -> None:
    """A partner may notice it first, or rank 0, which watches the processes that it has started."""
    assert ended.code == 1
    found = ended.endings()
    assert sorted(found) == [0, 1, 3]
    for rank, ending in found.items():
        text = without_steps(ending["text"])
        if ending["type"] == "PartnerLost":
            assert text.startswith(f"rank {rank} lost its partner rank 2: ")
        else:
            assert ending["type"] == "RunStopped"
            assert re.search(r"lost its partner rank 2: |rank 2 is gone: its process \(pid \d+\) was killed", text)


@pytest.mark.long
@program("--fault", "SIGKILL:1:5", "--timeout", 2 * LIMIT, "--probability", 1e-9, "--devices", 2, "--epochs", 500)
def test_a_killed_rank_that_nobody_exchanges_with_is_reported_by_the_launcher(ended: Ended) -> None:
    assert ended.code == 1
    assert "rank 1 is gone: its process" in ended.endings()[0]["text"]
    assert "was killed by SIGKILL" in ended.endings()[0]["text"]


@pytest.mark.long
@program("--fault", "SIGKILL:0:10", "--devices", 2)
def test_all_ranks_end_if_the_launching_process_is_killed(ended: Ended) -> None:
    assert ended.code == -signal.SIGKILL
    found = ended.endings()
    assert sorted(found) == [1]
    for ending in found.values():
        assert "the run's store is gone" in ending["text"] or "lost its partner rank 0" in ending["text"]


def kill_the_first(process: Process, out: Path) -> None:
    for rank in range(2):
        wait_for(process, out / f"training_{rank}")
    os.kill(process.pid, signal.SIGKILL)


@pytest.mark.long
@pytest.mark.parametrize("start_method", ["spawn", "forkserver"])
def test_processes_end_if_the_one_that_started_them_is_killed(tmp_path: Path, start_method: str) -> None:
    arguments = (
        "--start-method",
        start_method,
        "--timeout",
        2 * LIMIT,
        "--fault",
        "paced:0:0",
        "--devices",
        2,
        "--epochs",
        9,
    )
    ended = Program(arguments, after=kill_the_first).run(tmp_path)
    assert ended.code == -signal.SIGKILL
    assert not list(tmp_path.rglob("epoch=8*")), "they would have trained without it"


@pytest.mark.long
@program("--fault", "SIGSTOP:2:3", "--timeout", 6, "--devices", 3)  # not a hang guard
def test_a_stopped_rank_is_not_waited_for_longer_than_twice_the_timeout(ended: Ended) -> None:
    assert ended.code == 1
    found = ended.endings()
    waited = [ending for ending in found.values() if ending["type"] == "PartnerLost"]
    silent = [e for e in waited if "lost its partner rank 2" in e["text"] and "silent for 6 s" in e["text"]]
    assert silent, found
    assert all("rank 2" in ending["text"] for ending in found.values())


@pytest.mark.long
@program("--strategy", "downpour", "--fault", "shard:0:40", "--devices", 2, "--epochs", 500)
def test_a_killed_shard_ends_all_ranks_and_the_last_checkpoint_remains(ended: Ended) -> None:
    assert ended.code == 1
    assert list(ended.out.rglob("*.ckpt"))
    found = ended.endings()
    assert set(found) == {0, 1}
    for ending in found.values():
        assert ending["type"] in ("ShardLost", "RunStopped")
        assert "parameter server shard 0 (127.0.0.1:" in ending["text"]


@pytest.mark.long
@program("--strategy", "downpour", "--fault", "SIGKILL:0:10", "--devices", 2)
def test_shards_end_with_a_run_whose_launching_process_is_killed(ended: Ended) -> None:
    """No process is left after 5 seconds."""
    assert ended.code == -signal.SIGKILL
    assert set(ended.endings()) == {1}
