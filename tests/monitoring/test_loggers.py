"""RankTensorBoardLogger: one version folder for all ranks, with any launcher."""

import gc
import json
import os
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from helpers.logged_curves import AsProcess, Connect, scalars
from torch.distributed import HashStore

from lightning_gossip.monitoring import run_folder
from lightning_gossip.monitoring.loggers import RankTensorBoardLogger


def test_children_of_the_launching_process_write_to_its_version(as_process: AsProcess, tmp_path: Path) -> None:
    (tmp_path / "run" / "version_4").mkdir(parents=True)
    launching = RankTensorBoardLogger(tmp_path, name="run")
    assert launching.log_dir == str(tmp_path / "run" / "version_5")
    for rank in (1, 2):
        as_process(rank)
        child = RankTensorBoardLogger(tmp_path, name="run")
        assert child.log_dir == launching.log_dir
        assert child.rank_dir == os.path.join(launching.log_dir, f"rank_{rank}")


def test_loggers_of_one_script_do_not_collide(as_process: AsProcess, tmp_path: Path) -> None:
    def script() -> list[str]:
        named = [RankTensorBoardLogger(tmp_path / d, name=n) for d, n in (("a", "x"), ("a", "y"), ("b", "x"))]
        again = RankTensorBoardLogger(tmp_path / "a", name="x")
        return [logger.log_dir for logger in (*named, again)]

    of_rank_zero = script()
    assert [Path(folder).relative_to(tmp_path).as_posix() for folder in of_rank_zero] == [
        "a/x/version_0",
        "a/y/version_0",
        "b/x/version_0",
        "a/x/version_1",
    ]
    as_process(1)
    assert script() == of_rank_zero


def test_an_inner_run_does_not_inherit_the_outer_runs_folder(as_process: AsProcess, tmp_path: Path) -> None:
    RankTensorBoardLogger(tmp_path / "outer")
    as_process(0)
    inner = RankTensorBoardLogger(tmp_path / "inner")
    as_process(1)
    assert RankTensorBoardLogger(tmp_path / "inner").log_dir == inner.log_dir


def test_a_rank_with_another_save_dir_follows_rank_zero_and_warns(as_process: AsProcess, tmp_path: Path) -> None:
    first = RankTensorBoardLogger(tmp_path / "12:00:00")
    as_process(1)
    with pytest.warns(UserWarning, match=r"rank 1 ignores save_dir=.*12:00:01.*values of rank 0.*12:00:00"):
        second = RankTensorBoardLogger(tmp_path / "12:00:01")
    second.log_metrics({"x": 1.0}, step=0)
    second.save()
    assert scalars(Path(first.log_dir) / "rank_1", "x") == [(0, 1.0)]
    assert not (tmp_path / "12:00:01").exists()


def test_ranks_started_from_outside_learn_the_version_from_the_store(
    as_process: AsProcess, connect: Connect, tmp_path: Path
) -> None:
    store = HashStore()
    as_process(0)
    first = RankTensorBoardLogger(tmp_path)
    second_run_of_rank_zero = RankTensorBoardLogger(tmp_path)
    as_process(3)
    handed_on = os.environ.pop("LIGHTNING_GOSSIP_RUN_FOLDERS")  # the fixture restores it
    follower = RankTensorBoardLogger(tmp_path)
    with pytest.raises(RuntimeError, match="Rank 3 does not know the version yet"):
        _ = follower.version
    connect(store, 0, 4)
    assert (first.version, second_run_of_rank_zero.version) == (0, 1)
    run_folder._handed_on.clear()  # those of rank 0
    connect(store, 3, 4)
    assert follower.rank_dir == os.path.join(first.log_dir, "rank_3")
    # constructed while connected, as in the second run of a script
    assert RankTensorBoardLogger(tmp_path).log_dir == second_run_of_rank_zero.log_dir
    # any rank can give a joining rank the folder, not only rank 0
    assert [*json.loads(os.environ["LIGHTNING_GOSSIP_RUN_FOLDERS"]).values()] == [*json.loads(handed_on).values()]


@pytest.mark.parametrize("rank", [0, 2])
def test_a_joining_rank_writes_to_the_folder_of_the_run(as_process: AsProcess, tmp_path: Path, rank: int) -> None:
    """A shell starts the process, which learns the run's folders after it has connected to the run."""
    as_process(0)
    first = RankTensorBoardLogger(tmp_path)
    run_folders = os.environ.pop("LIGHTNING_GOSSIP_RUN_FOLDERS")
    as_process(rank)
    joiner = RankTensorBoardLogger(tmp_path)
    os.environ["LIGHTNING_GOSSIP_RUN_FOLDERS"] = run_folders
    assert joiner.rank_dir == os.path.join(first.log_dir, f"rank_{rank}")
    assert not (tmp_path / "lightning_logs" / "version_1").exists()
    second = RankTensorBoardLogger(tmp_path)
    assert joiner.log_dir == first.log_dir, "a later logger does not restore the old choice"
    if rank == 0:  # only this rank chooses folders
        assert second.log_dir != first.log_dir
    else:
        with pytest.raises(RuntimeError, match="does not know the version yet"):
            _ = second.log_dir


def test_a_launcher_on_another_machine_adopts_the_runs_version(
    as_process: AsProcess, connect: Connect, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "disk_1" / "lightning_logs" / "version_6").mkdir(parents=True)
    store = HashStore()
    monkeypatch.setenv("DISK", str(tmp_path / "disk_0"))
    first = RankTensorBoardLogger("$DISK")
    connect(store, 0, 8)
    assert first.version == 0
    as_process(0)  # before it is connected, the process assumes that it is rank 0
    monkeypatch.setenv("DISK", str(tmp_path / "disk_1"))
    other = RankTensorBoardLogger("$DISK")
    own_choice = tmp_path / "disk_1" / "lightning_logs" / "version_7"
    assert own_choice.is_dir()
    connect(store, 4, 8)
    assert other.rank_dir == str(tmp_path / "disk_1" / "lightning_logs" / "version_0" / "rank_4")
    assert not own_choice.exists()


@pytest.mark.parametrize(("version", "folder"), [(7, "version_7"), ("final", "final")])
def test_a_given_version_is_appended_to(as_process: AsProcess, tmp_path: Path, version: int | str, folder: str) -> None:
    for step in (1, 2):
        as_process(0)
        logger = RankTensorBoardLogger(tmp_path, name="run", version=version)
        logger.log_metrics({"x": 10.0 * step}, step=step)
        logger.finalize("success")
    assert scalars(tmp_path / "run" / folder / "rank_0", "x") == [(1, 10.0), (2, 20.0)]


def test_a_logger_that_was_never_used_leaves_no_folder(as_process: AsProcess, tmp_path: Path) -> None:
    used, unused = RankTensorBoardLogger(tmp_path), RankTensorBoardLogger(tmp_path)
    used.log_metrics({"x": 1.0}, step=0)
    used.finalize("success")
    assert unused.version == 1
    del used, unused
    gc.collect()
    assert [folder.name for folder in (tmp_path / "lightning_logs").iterdir()] == ["version_0"]


def test_versions_are_counted_in_the_expanded_save_dir(
    as_process: AsProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LOGS", str(tmp_path))
    for name in ("version_2", "version_10", "version_x", "other_11"):
        (tmp_path / "run" / name).mkdir(parents=True)
    (tmp_path / "run" / "version_99").touch()
    assert RankTensorBoardLogger("$LOGS", name="run").log_dir == str(tmp_path / "run" / "version_11")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"save_dir": 3}, "`save_dir` must be a path or a URL, got 3"),
        ({"name": 3}, "`name` must be a string or None, got 3"),
        ({"version": -1}, "`version` must be None, an integer of at least 0 or a folder's name, got -1"),
        ({"version": ""}, "`version` must be"),
        ({"version": True}, "`version` must be"),
        ({"prefix": None}, "`prefix` must be a string, got None"),
        ({"sub_dir": 1}, "`sub_dir` must be a path or None, got 1"),
        ({"purge_step": -1}, "`purge_step` must be an integer of at least 0"),
        ({"filename_suffix": 1}, "`filename_suffix` must be a string, got 1"),
        ({"max_queue": 0}, "`max_queue` must be an integer of at least 1"),
        ({"flush_secs": "1"}, "`flush_secs` must be an integer of at least 1"),
    ],
)
def test_bad_arguments_are_refused(tmp_path: Path, arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        RankTensorBoardLogger(**{"save_dir": tmp_path, **arguments})
    assert not list(tmp_path.iterdir())


def test_a_forked_rank_keeps_the_folder_that_rank_0_is_about_to_use(tmp_path, as_process, monkeypatch):
    logger = RankTensorBoardLogger(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        logger._adopt(logger._choose())
    assert list(tmp_path.glob("*/version_0"))


@pytest.mark.filterwarnings("ignore:RankTensorBoardLogger. rank 1 ignores version='fold")
@pytest.mark.parametrize("summary", [{"version": "summary"}, {"name": "summary"}, {}])
@pytest.mark.parametrize("version", [None, "fold {fold}", "fold {fold} at 12.0{rank}"])
@pytest.mark.parametrize("is_connected", [False, True])
def test_loggers_of_rank_zero_alone_do_not_shift_others(tmp_path, as_process, connect, is_connected, version, summary):
    def log_dir(**arguments):
        loggers.append(RankTensorBoardLogger(tmp_path, **arguments))
        return loggers[-1].log_dir

    store, loggers, folders = HashStore(), [], ([], [])
    for rank in (0, 1):
        as_process(rank)
        if is_connected:
            connect(store, rank, 2)
        for fold in range(3):
            if rank == 0:
                log_dir(**summary)
            folders[rank].append(log_dir(version=version and version.format(fold=fold, rank=rank)))
    assert folders[0] == folders[1]
    assert len(set(folders[0])) == 3


@pytest.fixture
def rank_one_after_samples(tmp_path, as_process, connect, monkeypatch):
    """Become rank 1 of a group whose rank 0 has only the logger "samples" so far; return the store."""
    monkeypatch.setattr(run_folder, "_PATIENCE", timedelta(0))
    connect(store := HashStore(), 0, 2)
    RankTensorBoardLogger(tmp_path, "samples").log_metadata({})
    as_process(1)
    connect(store, 1, 2)
    return store


def test_a_rank_that_has_waited_in_vain_reads_its_own_folder_until_rank_zero_comes(
    tmp_path, rank_one_after_samples, as_process, connect
):
    logger = RankTensorBoardLogger(tmp_path, "finetune")
    with pytest.warns(UserWarning, match="Rank 0 has no RankTensorBoardLogger with rank 1's .*name='finetune'"):
        assert logger.log_dir == str(tmp_path / "finetune/version_0")
    (tmp_path / "finetune/version_3").mkdir(parents=True)  # on rank 0's disk
    as_process(0)
    connect(rank_one_after_samples, 0, 2)
    of_rank_zero = RankTensorBoardLogger(tmp_path, "finetune").log_dir
    connect(rank_one_after_samples, 1, 2)
    assert logger.log_dir == of_rank_zero == str(tmp_path / "finetune/version_4")


@pytest.mark.filterwarnings("ignore:Rank 0 has no RankTensorBoardLogger", "ignore:.*rank 1 ignores name")
@pytest.mark.parametrize(("others", "folder"), [(0, "at 12.00"), (1, "at 12.01")])
def test_without_a_trainer_only_a_single_logger_may_have_another_line_and_other_arguments(
    tmp_path, as_process, connect, monkeypatch, others, folder
):
    monkeypatch.setattr(run_folder, "_PATIENCE", timedelta(0))
    store = HashStore()
    for rank in (0, 1):
        as_process(rank)
        connect(store, rank, 2)
        loggers = [RankTensorBoardLogger(tmp_path, "other") for _ in range(others)]
        if rank == 0:
            loggers.append(RankTensorBoardLogger(tmp_path, "at 12.00"))
    logger = RankTensorBoardLogger(tmp_path, "at 12.01")
    logger.log_metrics({"x": 1.0}, 0)
    logger.finalize("success")
    assert scalars(tmp_path / folder / "version_0/rank_1", "x") == [(0, 1.0)]
