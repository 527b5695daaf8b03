"""Hooks during a save: which state they see, and how they may change the checkpoint."""

from collections import OrderedDict
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.checkpoint_files import replica_of
from helpers.forked_fit import Linear, fit, regression
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from lightning.pytorch.plugins import Precision
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy
from lightning_gossip.checkpointing.disk import KEY

pytestmark = pytest.mark.forks


def elastic(**kwargs: Any) -> ElasticGossipStrategy:
    return ElasticGossipStrategy(start_method="fork", period=10**6, **kwargs)


def train(folder: Path, module: Any, strategy: Any = None, callbacks: Any = (), **kwargs: Any) -> Any:
    checkpoint = ModelCheckpoint(folder / "saved", "last", save_on_train_epoch_end=kwargs.pop("at_epoch_end", True))
    ranks = fit(
        folder, module, strategy or elastic(), max_epochs=kwargs.pop("max_epochs", 1), enable_checkpointing=True,
        callbacks=[*callbacks, checkpoint], **kwargs,
    )  # fmt: skip
    saved = torch.load(folder / "saved" / "last.ckpt", weights_only=True)
    replicas = [replica_of(folder / "saved" / "last.ckpt", rank) for rank in range(2)]
    return ranks, saved, replicas


class Sees(Linear):
    """Records the state that its hooks see, like a library that saves its own model next to the checkpoint."""

    @property
    def recorder(self) -> Seen:
        trainer: Any = self.trainer
        return trainer.callbacks[0]

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        seen = self.recorder.seen
        seen["given"] = {name: value.clone() for name, value in checkpoint["state_dict"].items()}
        seen["self"] = {name: value.clone() for name, value in self.state_dict().items()}

    def on_train_batch_end(self, *_: Any) -> None:
        self.recorder.seen["own"] = {name: value.clone() for name, value in self.state_dict().items()}

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if batch_idx == 0 and (seen := self.recorder.seen).get("own"):  # a checkpoint was saved in between
            seen["back"] = all(torch.equal(value, seen["own"][name]) for name, value in self.state_dict().items())

    def on_train_end(self) -> None:
        final = {name: value.clone() for name, value in self.state_dict().items()}
        torch.save(self.recorder.seen | {"final": final}, self.recorder.file(self.global_rank))


class Seen(Callback):
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.seen: dict[str, Any] = {}

    def file(self, rank: int) -> Path:
        return self.folder / f"seen_{rank}.pt"


@pytest.mark.cases("elastic-True")
@pytest.mark.parametrize("at_epoch_end", [True, False])
@pytest.mark.parametrize("scheme", ["elastic", "downpour"])
def test_hooks_see_the_consensus_and_the_replica_file_gets_the_replica(
    tmp_path: Path, scheme: str, at_epoch_end: bool
) -> None:
    # without pulls: one that is still pending at the end of an epoch would be applied at the save
    strategy = elastic() if scheme == "elastic" else DownpourStrategy(n_pull=10**6, start_method="fork")
    val = None if at_epoch_end else DataLoader(regression(), 8)
    _, saved, replicas = train(
        tmp_path, Sees(), strategy, [Seen(tmp_path)], val=val, at_epoch_end=at_epoch_end, num_sanity_val_steps=0,
        max_epochs=2,
    )  # fmt: skip
    for rank, replica in enumerate(replicas):
        seen = torch.load(tmp_path / f"seen_{rank}.pt", weights_only=True)
        for name, value in saved["state_dict"].items():
            assert torch.equal(seen["given"][name], value)
            assert torch.equal(seen["self"][name], value)
            assert torch.equal(seen["own"][name], replica["state_dict"][name])
            assert torch.equal(seen["final"][name], value), "callbacks end the training with the consensus model"
        assert seen["back"], "the replica was not restored"
    if scheme == "elastic":
        mean = torch.stack([replica["state_dict"]["layer.weight"] for replica in replicas]).mean(0)
        torch.testing.assert_close(saved["state_dict"]["layer.weight"], mean, rtol=1e-12, atol=1e-12)


def test_hooks_see_the_replica_if_replicas_are_evaluated(tmp_path: Path) -> None:
    _, saved, replicas = train(tmp_path, Sees(), elastic(evaluate="replica"), [Seen(tmp_path)])
    for rank, replica in enumerate(replicas):
        seen = torch.load(tmp_path / f"seen_{rank}.pt", weights_only=True)
        assert torch.equal(seen["given"]["layer.weight"], replica["state_dict"]["layer.weight"])
        assert not torch.equal(seen["given"]["layer.weight"], saved["state_dict"]["layer.weight"])


class HalfPrecision(Linear):
    """Saves in half precision, on the ranks in ``on``."""

    def __init__(self, on: tuple[int, ...]) -> None:
        super().__init__()
        self.on = on

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        if self.global_rank in self.on:
            state = checkpoint["state_dict"]
            checkpoint["state_dict"] = {name: value.half() for name, value in state.items()}


@pytest.mark.cases("second")
@pytest.mark.parametrize("on", [(0,), (1,), (0, 1)], ids=["first", "second", "both"])
def test_a_hook_that_replaces_entries_on_some_ranks_does_not_block_others(tmp_path: Path, on: tuple[int, ...]) -> None:
    _, saved, replicas = train(tmp_path, HalfPrecision(on))
    assert saved["state_dict"]["layer.weight"].dtype == (torch.float16 if 0 in on else torch.float64)
    exact = [r[KEY].get("replaced", r["state_dict"])["layer.weight"] for r in replicas]
    assert all(value.dtype == torch.float64 for value in exact)
    mean = torch.stack(exact).mean(0)
    torch.testing.assert_close(saved["state_dict"]["layer.weight"].double(), mean, rtol=2e-3, atol=2e-3)


def test_entries_that_a_precision_plugin_adds_are_averaged(tmp_path: Path) -> None:
    class Adding(Precision):
        def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
            checkpoint["state_dict"]["own"] = torch.tensor(float(torch.distributed.get_rank()))

    _, saved, _ = train(tmp_path, Linear(), plugins=[Adding()])
    assert saved["state_dict"]["own"] == 0.5


@pytest.mark.long
def test_a_resume_from_a_checkpoint_of_half_precision_is_exact(tmp_path: Path) -> None:
    def run(folder: str, epochs: int, ckpt_path: Any = None) -> Any:
        torch.manual_seed(2)
        (tmp_path / folder).mkdir(exist_ok=True)
        return train(tmp_path / folder, HalfPrecision((0, 1)), max_epochs=epochs, ckpt_path=ckpt_path)[2]

    run("first", 1)
    resumed = run("second", 2, tmp_path / "first" / "saved" / "last.ckpt")
    unbroken = run("unbroken", 2)
    for ours, theirs in zip(resumed, unbroken, strict=True):
        for name, value in theirs[KEY]["replaced"].items():
            assert torch.equal(ours[KEY]["replaced"][name], value)


class Moves(Linear):
    """Renames entries, removes one, and adds another under its own key."""

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        state = checkpoint["state_dict"]
        checkpoint["mine"] = {"deep": OrderedDict(bias=state["layer.bias"])}
        checkpoint["state_dict"] = {"renamed": state["layer.weight"]}


def test_entries_that_a_hook_moves_are_averaged_and_saved_for_each_rank(tmp_path: Path) -> None:
    _, saved, replicas = train(tmp_path, Moves())
    for value in (saved, *replicas):
        assert list(value["state_dict"]) == ["renamed"]
    for take in (lambda c: c["state_dict"]["renamed"], lambda c: c["mine"]["deep"]["bias"]):
        own = torch.stack([take(replica) for replica in replicas])
        assert not torch.equal(own[0], own[1])
        torch.testing.assert_close(take(saved), own.mean(0), rtol=1e-12, atol=1e-12)


def test_the_next_save_removes_replica_folders_without_a_checkpoint(tmp_path: Path) -> None:
    class Removes(Callback):
        """Keeps only the last checkpoint, and deletes the others itself, as some libraries do."""

        def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
            trainer.save_checkpoint(tmp_path / f"own_{trainer.current_epoch}.ckpt")
            if trainer.is_global_zero and trainer.current_epoch:
                (tmp_path / f"own_{trainer.current_epoch - 1}.ckpt").unlink()

    def folders() -> list[str]:
        return sorted(path.name for path in tmp_path.glob("*.replicas"))

    (tmp_path / "alien.replicas").mkdir()  # does not belong to a checkpoint of this package
    fit(tmp_path, Linear(), elastic(), max_epochs=3, callbacks=[Removes()])
    assert folders() == ["alien.replicas", "own_1.ckpt.replicas", "own_2.ckpt.replicas"]
    (tmp_path / "own_2.ckpt").unlink()
    fit(tmp_path, Linear(), elastic(), max_epochs=1, callbacks=[Removes()])
    assert folders() == ["alien.replicas", "own_0.ckpt.replicas"], "folders of an earlier run are removed too"


def test_the_replica_folder_of_another_runs_unfinished_save_stays(tmp_path: Path) -> None:
    class Another(Callback):
        """Simulates another run that uses the same folder and is about to write its checkpoint."""

        def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
            if trainer.is_global_zero:
                folder = tmp_path / "other.ckpt.replicas" / "0123456789abcdef"
                folder.mkdir(parents=True)
                (folder / "rank_0.pt").write_bytes(b"")
            trainer.save_checkpoint(tmp_path / "own.ckpt")

    fit(tmp_path, Linear(), elastic(), max_epochs=1, callbacks=[Another()])
    assert (tmp_path / "other.ckpt.replicas" / "0123456789abcdef" / "rank_0.pt").exists()
