"""`save` and `load` of plain loops, on one disk and on a disk for each rank."""

import os
import shutil
import signal
import threading
import time
import warnings
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from helpers.checkpoint_files import KEY, replica_file, replica_of, stored
from helpers.forked_ranks import run_processes
from helpers.schemes import SCHEMES
from helpers.waiting import LIMIT
from torch import nn

from lightning_gossip import DiLoCo, Gossip, LocalSGD
from lightning_gossip.checkpointing import disk
from lightning_gossip.checkpointing.trees import arrays

pytestmark = pytest.mark.forks


def train(rank, scheme, until, resume=False, saves=(4,)):
    """Train in the current directory; return the replica at the start and at the end, the first step, and warnings."""
    torch.manual_seed(0)
    layers = nn.Conv2d(8, 8, 3), nn.Flatten(), nn.Linear(8, 64).requires_grad_(False), nn.Dropout(), nn.Linear(64, 64)
    model = nn.Sequential(*layers).to(memory_format=torch.channels_last)
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.01)
    torch.manual_seed(rank)
    with SCHEMES[scheme].loop(model) as replicas, warnings.catch_warnings(record=True) as warned:
        first = replicas.load("saved" if resume is True else resume, optimizer=optimizer)["step"] if resume else 0
        assert replicas.steps == first
        begun = {name: value.clone() for name, value in model.state_dict().items()}
        for step in range(first + 1, until + 1):
            with replicas.step():
                optimizer.zero_grad()
                model(torch.randn(4, 8, 3, 3)).square().mean().backward()
                optimizer.step()
            if step in saves:
                replicas.save("saved", optimizer=optimizer, step=step)
    return {"begun": begun, "end": model.state_dict(), "first": first, "warned": [str(w.message) for w in warned]}


def on_disks(folder, disks, *arguments, expect_errors=False, before=lambda rank: None, **options):
    """Train with each rank in the folder of its disk."""

    def body(rank):
        (folder / disks[rank]).mkdir(exist_ok=True)
        os.chdir(folder / disks[rank])
        before(rank)
        return train(rank, *arguments, **options)

    return run_processes(folder, len(disks), body, expect_errors)


def assert_same_ends(ours, theirs):
    assert [rank["warned"] for rank in ours] == [[]] * len(ours)
    torch.testing.assert_close([rank["end"] for rank in ours], [rank["end"] for rank in theirs], rtol=0, atol=0)


@pytest.mark.cases("local sgd-aa-aa")
@pytest.mark.parametrize(
    ("scheme", "saved_on", "resumed_on"),
    [("diloco, unrounded", "abb", "abb"), ("local sgd", "aa", "aa"), ("outer step, delay", "ab", "ba")],
)
def test_a_resumed_loop_equals_an_unbroken_one(tmp_path, scheme, saved_on, resumed_on):
    """Also if the nodes have changed places."""
    unbroken = on_disks(tmp_path, saved_on, scheme, 9, saves=(2, 4))
    assert_same_ends(on_disks(tmp_path, resumed_on, scheme, 9, resume=True), unbroken)
    assert {len(os.listdir(tmp_path / name / "saved/checkpoint.pt.replicas")) for name in saved_on} == {1}


@pytest.mark.cases("own disks")
@pytest.mark.parametrize(("disks", "kept"), [("ab", [1, 2]), ("aa", [1, 1])], ids=["own disks", "one disk"])
def test_a_folder_that_is_copied_on_the_first_machine_resumes_exactly(tmp_path, disks, kept):
    unbroken = on_disks(tmp_path, disks, "diloco, unrounded", 9)
    shutil.copytree(tmp_path / "a/saved", tmp_path / "a/best")
    on_disks(tmp_path, disks, "diloco, unrounded", 6, resume=True, saves=(6,))
    assert [len(os.listdir(tmp_path / name / "saved/checkpoint.pt.replicas")) for name in disks] == kept
    assert_same_ends(on_disks(tmp_path, disks, "diloco, unrounded", 9, resume="best"), unbroken)


def test_no_tensor_is_stored_twice(tmp_path):
    on_disks(tmp_path, "aa", "diloco, unrounded", 5, saves=(5,))
    path = tmp_path / "a/saved/checkpoint.pt"
    files = torch.load(path, weights_only=True), stored(path, 0), stored(path, 1)
    large = [[t for t in arrays(file).values() if t.dtype.is_floating_point and t.nbytes >= 1024] for file in files]
    contents = [tensor.numpy().tobytes() for file in large for tensor in file]
    assert len(set(contents)) == len(contents)
    # the two trained weights: mean and AdamW, beside the frozen one; replica, global value, momentum; replica, AdamW.
    # Each replica also has the sample by which it finds edits.
    assert list(map(len, large)) == [2 * 3 + 1, 2 * 3 + 1, 2 * 3 + 1]
    mean = sum(replica_of(path, rank)["module"]["4.weight"] for rank in range(2)) / 2
    torch.testing.assert_close(files[0]["module"]["4.weight"], mean, rtol=0, atol=1e-3)  # it travels in 4 bits


@pytest.mark.cases("abc-saved by 2 ranks")
@pytest.mark.parametrize(("disks", "why"), [("ac", "rank_1.pt is missing"), ("abc", "saved by 2 ranks")])
def test_a_machine_with_an_empty_disk_takes_part(tmp_path, disks, why):
    on_disks(tmp_path, "ab", "diloco, unrounded", 4)
    consensus = torch.load(tmp_path / "a/saved/checkpoint.pt", weights_only=True)["module"]
    for rank in on_disks(tmp_path, disks, "diloco, unrounded", 9, resume=True):
        torch.testing.assert_close(rank["begun"], consensus, rtol=0, atol=0)
        assert why in rank["warned"][0]


def test_a_truncated_file_is_named(tmp_path):
    on_disks(tmp_path, "aa", "local sgd", 4)
    os.truncate(replica_file(tmp_path / "a/saved/checkpoint.pt", 0), 5000)
    for rank in on_disks(tmp_path, "aa", "local sgd", 5, resume=True):
        assert "rank_0.pt is incomplete" in rank["warned"][0]


def test_misuse_is_refused_on_all_ranks(tmp_path):
    def body(rank):
        model = nn.Linear(2, 2)
        with LocalSGD(model, period=2) as replicas:
            with pytest.raises(FileNotFoundError, match=r"checkpoint\.pt"):
                replicas.load(tmp_path)
            with pytest.raises(ValueError, match="`where` contains pathlib"):
                replicas.save(tmp_path, where=tmp_path)
            with replicas.consensus(), pytest.raises(RuntimeError, match="within `consensus"):
                replicas.save(tmp_path)
            replicas.save(tmp_path, epoch=rank)
            with pytest.raises(ValueError, match="has no `optimizer`"):
                replicas.load(tmp_path, optimizer=torch.optim.SGD(model.parameters()))
            with pytest.raises(ValueError, match="`epoch` must have `load_state_dict`"):
                replicas.load(tmp_path, epoch=0)
            return replicas.load(tmp_path)

    assert run_processes(tmp_path, 2, body) == [{"epoch": 0}, {"epoch": 1}]


def test_a_full_disk_is_named_with_the_path_and_the_size(tmp_path):
    """`/dev/full` answers every write as a full disk does."""
    if not Path("/dev/full").exists():
        pytest.skip("needs /dev/full")
    disk.write_atomically({"step": 1}, path := tmp_path / "last.ckpt")
    disk.temporary_of(path).symlink_to("/dev/full")
    with pytest.raises(OSError, match=f"No space left on device: cannot write {path}, which needs at least 400,000 b"):
        disk.write_atomically({"weight": torch.zeros(100_000)}, path)
    assert (os.listdir(tmp_path), torch.load(path)) == (["last.ckpt"], {"step": 1})


CHANGES = ("mkdir", "fsync", "replace", "unlink", "rmdir")


def die_at(killed, number, log, rank):
    """Kill a rank before its n-th change of the disk in the second save, and the other soon, as a launcher would."""
    calls = []

    def follow():
        while not log.exists():
            time.sleep(0.01)
        time.sleep(0.2)
        os.kill(os.getpid(), signal.SIGKILL)

    if rank != killed:
        threading.Thread(target=follow, daemon=True).start()
        return

    def counted(name, function):
        def call(*arguments, **options):
            calls.append(name)
            if len(calls) == number:
                log.write_text(name)
                os.kill(os.getpid(), signal.SIGKILL)
            return function(*arguments, **options)

        return call

    def save(self, *arguments, original=LocalSGD.save, **state):
        if state["step"] == 5:
            disk._FLUSH = LIMIT  # a slow write would add calls of `fsync`, and shift the numbers
            for name in CHANGES:
                setattr(os, name, counted(name, getattr(os, name)))
        original(self, *arguments, **state)

    LocalSGD.save = save


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize(
    ("killed", "numbers"),
    [(0, (7, 9)), (1, (3,)), *((rank, range(1, 30)) for rank in range(2))],
)
def test_after_a_kill_in_a_save_all_resume_from_that_save_or_the_one_before(tmp_path, killed, numbers):
    unbroken = on_disks(tmp_path, "xy", "local sgd", 8, saves=())
    firsts = []
    for number in numbers:
        (folder := tmp_path / str(number)).mkdir()
        for rank in range(2):
            torch.save(("killed", None), folder / f"process_{rank}.pt")
        die = partial(die_at, killed, number, folder / "died")
        on_disks(folder, "ab", "local sgd", 5, saves=(4, 5), before=die, expect_errors=True)
        if not (folder / "died").exists():  # the save has fewer changes
            break
        resumed = on_disks(folder, "ab", "local sgd", 8, resume=True, saves=(8,))
        assert_same_ends(resumed, unbroken)
        [first] = {rank["first"] for rank in resumed}
        firsts.append(first)
        save_id = torch.load(folder / "a/saved/checkpoint.pt")[KEY]["save_id"]
        on_first, on_second = (os.listdir(folder / name / "saved/checkpoint.pt.replicas") for name in "ab")
        assert on_first == [save_id], "nothing is left over"
        # a save of which node 0 has no trace could be that of a lost node, so node 1 keeps it
        assert save_id in on_second
        assert len(on_second) <= 2
        shutil.rmtree(folder)
    assert firsts == sorted(firsts)
    assert set(firsts) == ({4, 5} if len(numbers) > 1 else {4})


def test_ranks_with_their_own_pace_resume_with_their_own_replicas(tmp_path):
    def body(rank):
        os.makedirs(tmp_path / str(rank))
        os.chdir(tmp_path / str(rank))
        seen = []
        for resume in (False, True):
            optimizer = torch.optim.AdamW((model := nn.Linear(32, 32)).parameters())
            with DiLoCo(model, period="auto") as replicas:
                if resume:
                    replicas.load("saved", optimizer=optimizer)
                    seen.append((replicas.steps, model.weight.detach().clone()))
                for _ in range(3 + 4 * rank):
                    with replicas.step():
                        model(torch.randn(4, 32)).square().mean().backward()
                        optimizer.step()
                replicas.wait_for_all()
                if not resume:
                    replicas.save("saved", optimizer=optimizer)
                    seen.append((replicas.steps, model.weight.detach().clone()))
        return seen

    saved, resumed = zip(*run_processes(tmp_path, 2, body), strict=True)
    assert not torch.equal(saved[0][1], saved[1][1])
    torch.testing.assert_close(resumed, saved, rtol=0, atol=0)


def test_arguments_from_numpy_do_not_enter_the_files(tmp_path):
    """A sweep takes them from `np.linspace`. `torch.load` refuses NumPy's scalars."""

    def body(rank):
        model = nn.ParameterList([torch.zeros(3)])
        outer = {"outer_lr": np.float64(1), "outer_momentum": np.float64(0.5)}
        with Gossip(model, period=4, delay=2, **outer) as replicas:
            for _ in range(9):  # the last step begins a round
                with replicas.step():
                    model[0].data += rank
            replicas.save(tmp_path / "saved")
            saved = model[0].tolist()
            replicas.load(tmp_path / "saved")
            return saved, model[0].tolist()

    for saved, loaded in run_processes(tmp_path, 2, body):
        assert loaded == saved
