"""What a started rank has from the process that launches it, for each start method, and when it is started again."""

import os
import sys
from multiprocessing import forkserver
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
from helpers import forked_fit
from helpers.waiting import LIMIT, TIMEOUT
from lightning.fabric.plugins.environments import LightningEnvironment
from lightning.pytorch.strategies.launchers import subprocess_script

from lightning_gossip import ElasticGossipStrategy
from lightning_gossip.trainer.launch import launchers, processes
from lightning_gossip.trainer.launch.launchers import ReplicaSubprocessLauncher

pytestmark = pytest.mark.processes  # not `forks`: a forked store cannot share the tensors of started ranks


class Started(forked_fit.Linear):
    """Records what the rank's process has from the launching one."""

    def on_train_start(self) -> None:
        here = {name: os.environ.get(name) for name in ("SET_LATER", "SET_EARLIER", "PL_GLOBAL_SEED")}
        forked_fit.recorded(self)["inherited"] = (here, os.getcwd(), torch.backends.cudnn.benchmark)


@pytest.mark.long
@pytest.mark.parametrize(
    ("start_method", "min_replicas"),
    [("forkserver", 1), ("forkserver", None), ("spawn", 1), ("spawn", None), ("fork", 1), ("fork", None)],
)
@pytest.mark.linux
def test_ranks_continue_from_the_launching_process_and_return_the_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, start_method: Any, min_replicas: int | None
) -> None:
    monkeypatch.setenv("SET_EARLIER", "for the fork server")
    forkserver.ensure_running()
    monkeypatch.delenv("SET_EARLIER")
    monkeypatch.setenv("SET_LATER", "for the ranks")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    pl.seed_everything(5, verbose=False)
    strategy = ElasticGossipStrategy(
        start_method=start_method, min_replicas=min_replicas, timeout=TIMEOUT, evaluate="replica"
    )
    module = Started()
    ranks = forked_fit.fit(tmp_path, module, strategy, max_epochs=1)
    variables = {"SET_LATER": "for the ranks", "SET_EARLIER": None, "PL_GLOBAL_SEED": "5"}
    assert [rank["inherited"] for rank in ranks] == [(variables, str(tmp_path), True)] * 2
    returned = module.state_dict()
    assert all(torch.equal(value, returned[name]) for name, value in ranks[0]["state"].items())


@pytest.mark.cases("True")
@pytest.mark.parametrize("with_hydra", [True, False])
def test_a_script_is_started_again_in_the_folder_of_its_first_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, with_hydra: bool
) -> None:
    """Hydra, if used, has changed to another folder before the first start; a script may do so after it."""
    if with_hydra:
        started_in = SimpleNamespace(runtime=SimpleNamespace(cwd=str(tmp_path)), run=SimpleNamespace(dir="outputs"))
        config = SimpleNamespace(initialized=lambda: True, get=lambda: started_in)
        utils = SimpleNamespace(get_original_cwd=lambda: str(tmp_path), to_absolute_path=os.path.abspath)
        for name, module in {"core.hydra_config": SimpleNamespace(HydraConfig=config), "utils": utils}.items():
            monkeypatch.setitem(sys.modules, f"hydra.{name}", module)  # type: ignore[arg-type]
    monkeypatch.setattr(subprocess_script, "_HYDRA_AVAILABLE", with_hydra)
    monkeypatch.chdir("/" if with_hydra else tmp_path)
    folders = []

    def popen(command: list[str], env: dict[str, str], cwd: str | None) -> SimpleNamespace:
        folders.append(cwd or os.getcwd())
        return SimpleNamespace(args=command, poll=lambda: 0)

    for module in (subprocess_script, processes):
        monkeypatch.setattr(module, "subprocess", SimpleNamespace(Popen=popen))
    observed = SimpleQueue()
    monkeypatch.setattr(launchers, "_observe", observed.put)
    monkeypatch.setattr(launchers, "_started", [])
    for variable in ("MASTER_ADDR", "MASTER_PORT", "NODE_RANK", "LOCAL_RANK", "WORLD_SIZE"):
        monkeypatch.setenv(variable, "0")
    ReplicaSubprocessLauncher(LightningEnvironment(), 2, 1, lambda rank, how: True, 1)._call_children_scripts()
    monkeypatch.chdir("/")
    observed.get(timeout=LIMIT).start(0)
    assert folders == [str(tmp_path)] * 2
