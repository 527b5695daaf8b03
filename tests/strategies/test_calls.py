"""A limit on the number of this package's functions that one training step calls, to keep the code easy to follow."""

import sys
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from helpers.faulty_fits import Fault
from helpers.forked_fit import Linear, Recorder, fit, regression
from lightning.pytorch.callbacks import Callback
from torch.utils.data import DataLoader

import lightning_gossip
from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.replica import updates

pytestmark = pytest.mark.forks

PACKAGE = str(Path(lightning_gossip.__file__).parent)
MEASURED = 3  # a batch in the middle of an epoch


class CountsCalls(Callback):
    """Counts calls of this package's functions in the training thread during one batch, by file and name."""

    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder
        self.calls: Counter[tuple[str, str]] = Counter()

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if batch_idx == MEASURED:
            sys.setprofile(self.count)
        elif batch_idx == MEASURED + 1:
            sys.setprofile(None)
            self.recorder.seen["calls"] = self.calls

    def count(self, frame: Any, event: str, argument: Any) -> None:
        code = frame.f_code
        if event == "call" and code.co_filename.startswith(PACKAGE):
            self.calls[code.co_filename.removeprefix(PACKAGE), code.co_qualname] += 1


class StartsTogether(Callback):
    """Lets all ranks finish the previous exchange before the measured batch.

    While its partner still reads a snapshot, a rank writes to its second slot, whose views it creates on first use.
    """

    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        if batch_idx == MEASURED:
            torch.distributed.barrier()


@pytest.fixture(autouse=True)
def _no_hooks_of_earlier_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their exchanges may still exist, and forked ranks would call them."""
    monkeypatch.setattr(updates, "_called", updates._called and ())


def calls(
    folder: Path, *callbacks: Callback, module: Any = None, devices: int = 2, **arguments: Any
) -> Counter[tuple[str, str]]:
    recorder = Recorder(folder)
    strategy = ElasticGossipStrategy(start_method="fork", **arguments)
    ranks = fit(
        folder,
        module or Linear(),
        strategy,
        devices=devices,
        train=DataLoader(regression(24 * devices), 4),
        recorder=recorder,
        callbacks=[CountsCalls(recorder), *callbacks],
        max_epochs=1,
    )
    found: Counter[tuple[str, str]] = ranks[0]["calls"]
    return found


def test_a_step_without_an_exchange_runs_a_few_functions_in_a_few_files(tmp_path: Path) -> None:
    found = calls(tmp_path, period=100, adaptive_lr_scale=1)
    assert found.total() <= 24, found
    assert len({file for file, _ in found}) <= 10, found


def test_scaling_adams_step_adds_a_few_calls(tmp_path: Path) -> None:
    added = calls(tmp_path, period=100) - calls(tmp_path, period=100, adaptive_lr_scale=1)
    assert added.total() <= 17, added


def test_the_calls_in_a_step_with_an_exchange_do_not_grow_with_the_model(tmp_path: Path) -> None:
    """Leaves out the calls with which a rank waits, whose number depends on the other rank."""
    larger = Linear()
    larger.more = torch.nn.ParameterList(torch.zeros(2, dtype=torch.float64) for _ in range(20))
    larger.layer.register_forward_hook(lambda layer, x, y: y + sum((p - y.mean()).square().sum() for p in larger.more))
    for module in (Linear(), larger):
        found = calls(tmp_path, StartsTogether(), module=module, adaptive_lr_scale=1)
        own = sum(count for (file, _), count in found.items() if file.startswith(("/replica", "/exchange", "/rules")))
        assert own <= 85, found


@pytest.mark.long
def test_the_calls_in_a_replica_of_several_ranks_do_not_grow_with_frozen_parameters(tmp_path: Path) -> None:
    larger = Linear()
    larger.more = torch.nn.ParameterList(torch.zeros(2) for _ in range(20)).requires_grad_(False)
    few, many = (calls(tmp_path, module=module, devices=4, replica_size=2, period=100) for module in (Linear(), larger))
    assert (many - few).total() < 20, many - few
    assert sum(count for (file, _), count in many.items() if file == "/replica/late_gradients.py") == 1, many


@pytest.mark.long
def test_the_step_in_which_a_partner_is_lost_stays_short(tmp_path: Path) -> None:
    """Counts functions, because the number of calls depends on how long the rank waits."""
    torch.save(None, tmp_path / "rank_1.pt")
    fault = Fault(1, hook="on_train_batch_start", epoch=0, batch=MEASURED)
    found = calls(tmp_path, fault, min_replicas=1, adaptive_lr_scale=1)
    assert ("/transport/pairwise/link_transport.py", "_PostedOnLinks._drop_if_lost") in found
    assert len(found) <= 160, found
