"""The examples use the GPUs that a node has, even if it has fewer than ranks."""

import json
import runpy
import sys

import lightning.pytorch as pl
import pytest
import torch
from helpers.fake_images import EXAMPLES, idx_files, image_folders
from helpers.forked_ranks import run_program
from helpers.on_device import needs_mock_gpu, on_device
from lightning.fabric.accelerators import cuda as fabric_cuda
from lightning.pytorch.accelerators import MPSAccelerator, cuda

from benchmarks.thesis import __main__ as thesis
from benchmarks.thesis import rows

pytestmark = pytest.mark.filterwarnings("ignore:GPU available but not used")

REPLICAS = ["elastic-gossip", "gossip", "local-sgd", "diloco", "downpour", "none"]
DEALT = {1: "cuda:0 cuda:0 cuda:0 cuda:0", 2: "cuda:0 cuda:1 cuda:0 cuda:1", 3: "cuda:0 cuda:1 cuda:2 cuda:0"}
OWN, CPU = "cuda:0 cuda:1 cuda:2 cuda:3", "cpu cpu cpu cpu"


class Fitting(Exception):
    """Carries the Trainer whose `fit` was called."""


@pytest.fixture
def with_gpus(monkeypatch, tmp_path):
    """Return a function that sets the number of GPUs that torch and Lightning find. `fit` raises `Fitting`."""

    def fit(trainer, *_, **__):
        raise Fitting(trainer)

    def fake(count, mps=False):
        monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
        for module in (cuda, fabric_cuda):
            monkeypatch.setattr(module, "num_cuda_devices", lambda: count)
        monkeypatch.setattr(MPSAccelerator, "is_available", staticmethod(lambda: mps))
        monkeypatch.setattr(torch.backends.mps, "is_available", lambda: mps)

    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLES)
    for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "WORLD_SIZE", "SLURM_LOCALID", "TORCHELASTIC_RUN_ID"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(pl.Trainer, "fit", fit)
    monkeypatch.setattr("common.training.prepare_before_launch", lambda data: None)
    monkeypatch.setattr("common.text_data.TextData.check", lambda data: None)
    for module in ("lightning", "lightning.pytorch"):
        monkeypatch.setattr(f"{module}.seed_everything", lambda *_, **__: None)
    return fake


@pytest.fixture
def strategy_of(with_gpus, monkeypatch):
    """Return a function from a script's command line to the strategy of its Trainer."""

    def run(line):
        script, *options = line.split()
        monkeypatch.setattr(sys, "argv", [script, *options])
        with pytest.raises(Fitting) as fitting:
            runpy.run_path(str(EXAMPLES / script), run_name="__main__")
        return fitting.value.args[0].strategy

    return run


def devices(strategy):
    return " ".join(map(str, strategy.parallel_devices))


@pytest.mark.parametrize("script", ["mnist.py", "cifar10.py", "gpt.py"])
@pytest.mark.parametrize(
    ("gpus", "name"), [(2, "downpour"), (3, "all-reduce"), (1, "all-reduce"), *((1, name) for name in REPLICAS)]
)
def test_ranks_share_the_gpus_with_gloo_and_say_so(with_gpus, strategy_of, capsys, script, gpus, name):
    with_gpus(gpus)
    strategy = strategy_of(f"{script} --strategy {name}")
    assert (devices(strategy), strategy._get_process_group_backend()) == (DEALT[gpus], "gloo")
    said = capsys.readouterr().err
    assert said.count(f"4 ranks share {'one GPU' if gpus == 1 else f'{gpus} GPUs'}. To train on the CPU, give") == 1
    assert "Training on the CPU" not in said


@pytest.mark.parametrize("name", ["elastic-gossip", "all-reduce"])
@pytest.mark.parametrize(
    ("gpus", "line", "expected"),
    [
        (0, "mnist.py", CPU),
        (1, "mnist.py --accelerator cpu", CPU),
        (1, "mnist.py --accelerator cuda", "cuda:0"),
        (4, "mnist.py", OWN),
        (8, "mnist.py", OWN),
        (3, "iris.py", CPU),
        (4, "iris.py", OWN),
    ],
)
def test_ranks_that_do_not_share_keep_the_default_backend(with_gpus, strategy_of, capsys, name, gpus, line, expected):
    with_gpus(gpus)
    strategy = strategy_of(f"{line} --strategy {name}")
    assert (devices(strategy), strategy.process_group_backend) == (expected, None)
    assert "ranks share" not in capsys.readouterr().err


def test_iris_shares_a_gpu_on_request(with_gpus, strategy_of):
    with_gpus(1)
    assert devices(strategy_of("iris.py --accelerator cuda --devices 4")) == DEALT[1]


@pytest.mark.parametrize("name", ["local-sgd", "all-reduce"])
def test_ranks_of_a_launcher_share_and_only_the_first_says_so(with_gpus, strategy_of, monkeypatch, capsys, name):
    with_gpus(2)
    place = {"GROUP_WORLD_SIZE": 2, "GROUP_RANK": 0, "LOCAL_WORLD_SIZE": 4, "WORLD_SIZE": 8, "LOCAL_RANK": 3, "RANK": 3}
    for variable, value in (place | {"TORCHELASTIC_RUN_ID": "run"}).items():
        monkeypatch.setenv(variable, str(value))
    monkeypatch.setattr(pl.utilities.rank_zero_only, "rank", 3)  # restores what the Trainer sets
    strategy = strategy_of(f"mnist.py --strategy {name}")
    assert (devices(strategy), str(strategy.root_device), strategy.num_nodes) == (DEALT[2], "cuda:1", 2)
    assert "ranks share" not in capsys.readouterr().err


def test_a_node_whose_launcher_starts_a_rank_for_each_gpu_shares_none(with_gpus, strategy_of, monkeypatch, capsys):
    with_gpus(1)
    place = {"GROUP_WORLD_SIZE": 2, "GROUP_RANK": 0, "LOCAL_WORLD_SIZE": 1, "WORLD_SIZE": 5, "LOCAL_RANK": 0, "RANK": 0}
    for variable, value in (place | {"TORCHELASTIC_RUN_ID": "run"}).items():
        monkeypatch.setenv(variable, str(value))
    strategy = strategy_of("mnist.py --accelerator cuda --devices 4")
    assert (str(strategy.root_device), strategy.options.replicas_per_node) == ("cuda:0", None)
    assert "ranks share" not in capsys.readouterr().err


@pytest.mark.parametrize("name", ["gossip", "all-reduce"])
@pytest.mark.parametrize("options", ["--process-group-backend nccl", "--accelerator cuda --num-nodes 2"])
def test_sharing_in_a_run_that_may_use_nccl_is_a_usage_error(with_gpus, strategy_of, capsys, name, options):
    with_gpus(1)
    with pytest.raises(SystemExit, match="2"):
        strategy_of(f"mnist.py --strategy {name} {options}")
    assert "4 ranks would share 1 GPU(s), which NCCL does not allow" in capsys.readouterr().err


@pytest.mark.parametrize("script", ["minimal_gossip.py", "minimal_downpour.py", "fault_tolerance.py", "mnist.py"])
@pytest.mark.parametrize(
    ("gpus", "mps", "expected"),
    [(0, False, CPU), (0, True, CPU), (1, False, DEALT[1]), (3, False, DEALT[3]), (8, False, OWN)],
)
def test_a_script_runs_on_any_machine(with_gpus, strategy_of, script, gpus, mps, expected):
    with_gpus(gpus, mps)
    assert devices(strategy_of(f"{script} --devices 4")) == expected


@pytest.mark.parametrize(("gpus", "mps", "expected"), [(0, True, CPU), (1, False, DEALT[1]), (4, False, OWN)])
def test_the_notebook_runs_on_any_machine(with_gpus, monkeypatch, tmp_path, gpus, mps, expected):
    with_gpus(gpus, mps)
    monkeypatch.setattr("lightning.pytorch.trainer.connectors.accelerator_connector._IS_INTERACTIVE", True)
    notebook = json.loads((EXAMPLES / "replicas_in_a_notebook.ipynb").read_text())
    cells = ["".join(cell["source"]) for cell in notebook["cells"] if cell["cell_type"] == "code"]
    imports = "\n".join(line for line in cells[0].splitlines() if line.startswith(("import", "from")))
    exec(f"{imports}\n{cells[1]}", names := {"logs": tmp_path})
    found = []
    for cell in (cell for cell in cells if " = fit(" in cell):
        with pytest.raises(Fitting) as fitting:
            exec(cell, names)
        found.append(devices(fitting.value.args[0].strategy))
    assert found == [expected, CPU, expected]


@pytest.fixture
def thesis_commands(with_gpus, monkeypatch):
    """Return a function from the options of the thesis' benchmark to the commands that it starts."""

    def run(options):
        commands = []
        monkeypatch.setattr(thesis, "run_command", lambda line, *_, **__: commands.append(line) or 1)
        monkeypatch.setattr(thesis, "fetch_data", lambda *_: None)
        monkeypatch.setattr(thesis, "compare", lambda *_: None)
        monkeypatch.setattr(thesis.signal, "signal", lambda *_: None)
        monkeypatch.setattr(sys, "argv", ["thesis", "--results-dir", "results", *options.split()])
        with pytest.raises(SystemExit, match="1"):  # every row has failed
            thesis.main()
        return commands

    return run


def test_every_resnet_row_of_the_thesis_needs_one_gpu_and_no_flag(with_gpus, thesis_commands, strategy_of):
    with_gpus(1)
    commands = thesis_commands("--table cifar10-resnet18-w4")
    assert len(commands) == len(rows.TABLES["cifar10-resnet18-w4"][1])
    for command in commands:
        assert devices(strategy_of(" ".join(["cifar10.py", *command[2:]]))) == DEALT[1]


@pytest.mark.parametrize(("visible", "first"), [(None, "0"), ("5,2", "5")])
def test_share_device_hides_all_gpus_but_the_first(with_gpus, thesis_commands, monkeypatch, visible, first):
    with_gpus(2)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if visible:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    [plain], [shared] = (
        thesis_commands(f"--experiment cifar10_resnet18 --rows AR-4 {flag}") for flag in ("", "--share-device")
    )
    assert shared == ["env", f"CUDA_VISIBLE_DEVICES={first}", *plain]


ON_THE_MOCK = """
import os, runpy, sys

import lightning.pytorch as pl
import torch
from benchmarks.shared import mock_gpu


class Trainer(pl.Trainer):
    def __init__(self, accelerator, **options):
        assert (accelerator, options["devices"]) == ("cuda", 1)
        if isinstance(options["strategy"].parallel_devices, list):
            options["strategy"].parallel_devices = [mock_gpu.device() for _ in options["strategy"].parallel_devices]
        super().__init__(accelerator=mock_gpu.Accelerator(), **options)
        assert self.strategy.parallel_devices == [mock_gpu.device()] * int(os.environ["WORLD_SIZE"])


pl.Trainer, torch.cuda.device_count = Trainer, lambda: 1
del sys.argv[0]
sys.path.insert(0, os.path.dirname(sys.argv[0]))
runpy.run_path(sys.argv[0], run_name="__main__")
"""
"""Runs an example on a node whose only GPU is the mock GPU."""


@needs_mock_gpu
@pytest.mark.long
@pytest.mark.device
@pytest.mark.parametrize("name", ["elastic-gossip", "local-sgd --period 2", "downpour --reduction mean", "all-reduce"])
def test_an_example_trains_on_a_shared_mock_gpu(tmp_path, name):
    idx_files(tmp_path)
    (tmp_path / "mock.py").write_text(ON_THE_MOCK)
    options = (
        f"--strategy {name} --devices 2 --epochs 1 --data-dir . --validation 20 --batch-size 20 --summary run.json"
    )
    arguments = [EXAMPLES / "mnist.py", *options.split()]
    on_device(lambda: run_program(tmp_path, tmp_path / "mock.py", arguments, 2), piece=None)
    summary = json.loads((tmp_path / "run.json").read_text())
    assert (summary["ranks"], summary["updates"], summary["options"]["shared_gpus"]) == ([0, 1], 5, 1)
    assert summary["bytes_sent_per_rank"] > 0


@needs_mock_gpu
@pytest.mark.long
@pytest.mark.device
def test_four_ranks_train_alexnet_on_a_shared_mock_gpu(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    image_folders(tmp_path / "images", size=32, train=50)
    (tmp_path / "mock.py").write_text(ON_THE_MOCK)
    options = "--devices 4 --epochs 1 --data-dir images --validation 10 --batch-size 8 --summary run.json"
    arguments = [EXAMPLES / "cifar10.py", *options.split()]
    on_device(lambda: run_program(tmp_path, tmp_path / "mock.py", arguments, 4), piece=2**18)
    summary = json.loads((tmp_path / "run.json").read_text())
    assert (summary["ranks"], summary["updates"], summary["options"]["shared_gpus"]) == ([0, 1, 2, 3], 5, 1)
    assert summary["bytes_sent_per_rank"] > 0
