"""Messages for usage errors and for options without effect: each one names what to do."""

import inspect
import math
import os
import socket
import subprocess
import sys
import warnings
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
from helpers.environments import LEAN
from helpers.forked_fit import Linear, fit, regression
from helpers.waiting import LIMIT
from lightning.pytorch.strategies import DDPStrategy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCoStrategy, DownpourStrategy, ElasticGossipStrategy, GossipStrategy, LocalSGDStrategy
from lightning_gossip.exchange.interface import too_rare
from lightning_gossip.trainer.usage_errors import OF_DDP

pytestmark = pytest.mark.forks

CLASSES: list[Any] = [GossipStrategy, ElasticGossipStrategy, LocalSGDStrategy, DiLoCoStrategy, DownpourStrategy]


@pytest.mark.parametrize("strategy", CLASSES)
@pytest.mark.parametrize("argument", OF_DDP)
def test_arguments_of_ddp_are_refused_with_a_reason(strategy: Any, argument: str) -> None:
    with pytest.raises(TypeError, match=f"{strategy.__name__} does not accept .* Leave them out: `{argument}`: "):
        strategy(**{argument: True})
    with pytest.raises(TypeError, match="unexpected keyword argument 'alhpa'"):
        strategy(alhpa=0.5)


def test_the_refused_arguments_exist_in_ddp() -> None:
    """Lightning passes unknown arguments on to torch's DDP."""
    known = {
        *inspect.signature(DDPStrategy.__init__).parameters,
        *inspect.signature(DistributedDataParallel).parameters,
    }
    assert set(OF_DDP) <= known


@pytest.mark.parametrize("strategy", CLASSES)
def test_signatures_of_classes_show_their_arguments(strategy: Any) -> None:
    _, *names = inspect.signature(strategy.__init__).parameters
    assert list(inspect.signature(strategy).parameters) == [name for name in names if name != "dealt"]


def test_a_class_instead_of_an_instance_is_refused() -> None:
    with pytest.raises(ValueError, match=r"pass an instance to the Trainer: ElasticGossipStrategy\(…\)"):
        pl.Trainer(strategy=ElasticGossipStrategy, accelerator="cpu", devices=2)  # type: ignore[arg-type]


@pytest.mark.parametrize("name", ["bf16", "fp16", "half", "16"])
def test_a_short_name_of_a_dtype_is_refused(name: str) -> None:
    with pytest.raises(ValueError, match=rf"`wire_dtype` must be a dtype .*: use 'b?float16' instead of '{name}'"):
        ElasticGossipStrategy(wire_dtype=name)


class Warned(Linear):
    """Records the warnings of its rank at the start of training."""

    def on_train_start(self) -> None:
        self.caught = warnings.catch_warnings(record=True)
        self.texts = self.caught.__enter__()
        warnings.simplefilter("always")

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        if batch_idx == 0:
            self.caught.__exit__(None, None, None)
            trainer: Any = self.trainer
            found = [str(w.message) for w in self.texts or [] if "exchange" in str(w.message)]
            trainer.callbacks[-1].seen["warned"] = found


@pytest.mark.cases("ElasticGossipStrategy-accumulation", "LocalSGDStrategy-fits")
@pytest.mark.parametrize(
    ("period", "limits", "most"),
    [
        (7, {"max_epochs": 1}, 6),
        (6, {"max_epochs": 1}, None),
        (7, {"max_epochs": 2}, None),
        (7, {"max_epochs": 2, "max_steps": 5}, 5),
        (4, {"max_epochs": 1, "accumulate_grad_batches": 2}, 3),
        (3, {"max_epochs": 1, "accumulate_grad_batches": 2}, None),
    ],
    ids=["too long", "fits", "two epochs", "max_steps", "accumulation", "fits accumulation"],
)
@pytest.mark.parametrize("strategy", [ElasticGossipStrategy, LocalSGDStrategy])
def test_a_period_longer_than_the_training_causes_a_warning(
    tmp_path: Path, strategy: Any, period: int, limits: dict[str, Any], most: int | None
) -> None:
    """Two ranks make 6 steps per epoch."""
    made = strategy(period=period, start_method="fork")
    ranks = fit(tmp_path, Warned(), made, train=DataLoader(regression(48), 4), **limits)
    text = (
        f"Nothing will ever be exchanged: rounds come every {period} steps, and this `fit` makes {most} steps at most,"
        " from step 0. Set `period` to a smaller number of steps."
    )
    assert [rank["warned"] for rank in ranks] == [[text] if most else [], []]


@pytest.mark.parametrize(("step", "steps", "warns"), [(0, math.inf, False), (9, 7, False), (9, 6, True)])
def test_a_resumed_or_endless_training_is_warned_only_if_it_reaches_no_round(step, steps, warns) -> None:
    assert bool(too_rare(8, step, steps)) == warns


def test_a_single_rank_exchanges_nothing(tmp_path: Path) -> None:
    [rank] = fit(tmp_path, Warned(), ElasticGossipStrategy(start_method="fork"), devices=1, max_epochs=1)
    assert rank["warned"] == [
        "ElasticGossipStrategy trains a single rank, which exchanges nothing: give the strategy `replicas_per_node=2`"
        " or more, which also works on one GPU, or give the Trainer more `devices` or `num_nodes`."
    ]


@pytest.mark.long
@pytest.mark.launches
def test_two_runs_on_one_port(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        "import lightning.pytorch as pl, lightning_gossip\n"
        "from lightning.pytorch.demos.boring_classes import BoringModel\n"
        "pl.Trainer(strategy='elastic_gossip', accelerator='cpu', devices=2, barebones=True).fit(BoringModel())\n"
    )
    with socket.socket() as other:
        other.bind(("0.0.0.0", 0))
        other.listen()
        port = str(other.getsockname()[1])
        command, environment = [sys.executable, str(program)], LEAN | {"MASTER_PORT": port, "NODE_RANK": "0"}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=LIMIT, cwd=tmp_path)
    assert done.returncode not in (0, None)
    assert (
        f"port {port} is in use, possibly by another run. Set a different MASTER_PORT for each run on a host"
        in done.stderr
    )


@pytest.mark.long
@pytest.mark.launches
def test_a_store_on_a_port_that_is_taken() -> None:
    with socket.socket() as other:
        other.bind(("0.0.0.0", 0))
        port = str(other.getsockname()[1])
        command = [sys.executable, "-m", "lightning_gossip", "store", "--port", port]
        done = subprocess.run(command, env={**os.environ}, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 1
    assert f"port {port} is in use, possibly by another run" in done.stderr


def test_a_short_fit_with_an_adaptive_interval_is_not_told_to_lower_its_period():
    assert "Nothing will ever be exchanged" in LocalSGDStrategy(period=15).scheme.warning(0, 8, 2)
    assert not LocalSGDStrategy(period="auto").scheme.warning(0, 8, 2)
