"""Ranks that rejoin real `Trainer.fit` runs under DiLoCo: the global parameters never differ between ranks."""

import time
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers.faulty_fits import OnceOnly, Pace, run
from helpers.forked_fit import Linear, regression
from helpers.waiting import LOST_AFTER, TIMEOUT
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy
from lightning_gossip.checkpointing.disk import KEY

pytestmark = [pytest.mark.forks, pytest.mark.faults]


class Deep(Linear):
    """Least squares with several layers, so that each layer can be a fragment that is sent at its own time."""

    def __init__(self) -> None:
        super().__init__()
        hidden = nn.Linear(3, 4, dtype=torch.float64), nn.Linear(4, 4, dtype=torch.float64)
        self.layer = nn.Sequential(*hidden, nn.Linear(4, 1, dtype=torch.float64))  # type: ignore[assignment]


def _kept(strategy: Any) -> dict[str, Any]:
    state = strategy.exchange._state.state_dict()
    return {f"{kind} {name}": value for kind in ("starts", "velocities") for name, value in state[kind].items()}


class Witnessed(DiLoCoStrategy):
    """Writes the state that a donor sends, and the state of a joining rank when it begins its first step."""

    folder: Path

    def _full_state(self) -> dict[str, Any]:
        parameters = {name: p.detach().clone() for name, p in self.module.named_parameters()}
        moments = {
            f"{index} {name}": value.clone()
            for index, state in self.optimizers[0].state_dict()["state"].items()
            for name, value in state.items()
        }
        return {
            "tensors": parameters | _kept(self) | moments,
            "strategy_step": self.step,
            "steps": self.module.global_step,
        }

    def setup(self, trainer: pl.Trainer) -> None:
        super().setup(trainer)
        membership: Any = self.running.membership
        offered, activate = membership._state, membership.begin_first_step

        def state() -> dict[str, Any]:
            state = offered()
            torch.save(self._full_state() | {"rank": self.global_rank}, self.folder / f"donor_{self.step}.pt")
            return state

        def begin_first_step(*arguments: Any) -> None:
            donor = membership._donor
            activate(*arguments)
            if donor >= 0:
                torch.save(self._full_state() | {"donor": donor}, self.folder / f"joiner_{self.global_rank}.pt")

        membership._state, membership.begin_first_step = state, begin_first_step


class RecordsGlobalParameters(Callback):
    """Records global parameters and momenta after every step, by the step counter."""

    def __init__(self) -> None:
        self.kept: dict[int, dict[str, Any]] = {}
        self.in_flight: dict[int, set[str]] = {}
        self.incarnation = 0
        self.ended, self.longest = 0.0, (0.0, 0)  # seconds between two steps, and the later step's number

    def on_train_batch_end(self, trainer: pl.Trainer, *args: Any) -> None:
        strategy: Any = trainer.strategy
        self.kept[strategy.step] = _kept(strategy)
        # a helper thread changes these at any time
        self.in_flight[strategy.step] = {name for round_ in strategy.exchange._in_flight for name in round_.parameters}
        now = time.monotonic()
        if self.ended:
            self.longest = max(self.longest, (now - self.ended, strategy.step))
        self.ended = now
        self.incarnation = strategy.coordinator.incarnation

    def on_fit_end(self, trainer: pl.Trainer, pl_module: pl.LightningModule) -> None:
        seen = next(callback.seen for callback in trainer.callbacks if hasattr(callback, "seen"))  # type: ignore[attr-defined]
        seen |= {
            "kept": self.kept,
            "in_flight": self.in_flight,
            "incarnation": self.incarnation,
            "longest": self.longest,
        }


def diloco(folder: Path, **options: Any) -> Witnessed:
    options = {"period": 4, "min_replicas": 1, "restarts": 1, "start_method": "fork", **options}
    strategy = Witnessed(timeout=TIMEOUT, lost_after=LOST_AFTER, **options)
    strategy.folder = folder
    return strategy


@pytest.mark.long
@pytest.mark.parametrize(
    ("rank", "options"),
    [
        (2, {}),
        (0, {"delay": 3}),
        (2, {"delay": 2, "fragments": 3}),
        (0, {"fragments": 2, "outer_momentum": 0.5, "wire_dtype": "float32"}),
    ],
    ids=["plain", "delay", "delay and fragments", "fragments"],
)
def test_a_killed_rank_rejoins_with_the_global_parameters(tmp_path: Path, rank: int, options: dict[str, Any]) -> None:
    saving = ModelCheckpoint(tmp_path, filename="{epoch}", save_top_k=-1)
    seen = run(
        tmp_path,
        RecordsGlobalParameters(),
        Pace(),
        OnceOnly(rank, hook="on_train_batch_end", batch=2),
        saving,
        lost=(),
        strategy=diloco(tmp_path, **options),
        module=Deep(),
        train=DataLoader(regression(480), 4),
        max_epochs=4,
        enable_checkpointing=True,
    )
    assert [ranks["incarnation"] for ranks in seen] == [int(k == rank) for k in range(4)]
    last, compared = max(seen[1]["kept"]), set()
    for other in seen:
        torch.testing.assert_close(other["state"], seen[1]["state"], rtol=0, atol=0)
        assert set(other["members"][-1]) == {0, 1, 2, 3}
        assert max(other["kept"]) == last
        for step, kept in other["kept"].items():
            theirs = seen[1]["kept"][step]
            assert kept.keys() == theirs.keys()
            changing = other["in_flight"][step] | seen[1]["in_flight"][step]
            settled = {key for key in kept if key.split()[1] not in changing}
            assert all(torch.equal(kept[key], theirs[key]) for key in settled), (
                f"the global parameters differ after step {step}"
            )
            compared |= settled
    assert compared == set().union(*seen[1]["kept"].values())
    joiner = torch.load(tmp_path / f"joiner_{rank}.pt", weights_only=True)
    donor = torch.load(tmp_path / f"donor_{joiner['strategy_step']}.pt", weights_only=True)
    assert joiner["donor"] == donor["rank"] == (1 if rank == 0 else 0)
    assert joiner["steps"] == donor["steps"]
    assert joiner["tensors"].keys() == donor["tensors"].keys()
    assert all(torch.equal(value, donor["tensors"][name]) for name, value in joiner["tensors"].items())
    assert min(seen[rank]["kept"]) == joiner["strategy_step"] + 1, "its first step is the one after the snapshot"
    assert len(seen[rank]["kept"]) == last - joiner["strategy_step"], "it makes all steps after the snapshot"
    entry = torch.load(tmp_path / "epoch=3.ckpt", weights_only=True)[KEY]
    assert sorted(entry["ranks"]) == [0, 1, 2, 3]
