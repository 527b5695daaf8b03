"""`examples/cifar10.py` from its command line to its summary, on forked ranks."""

import json

import pytest
import torch
from helpers.fake_images import EXAMPLES, image_folders
from helpers.forked_ranks import run_program
from helpers.logged_curves import scalars


@pytest.mark.forks
def test_two_workers_train_alexnet_with_downpour(tmp_path):
    image_folders(tmp_path / "images", size=32, train=50)
    options = "--data-dir images --validation 10 --batch-size 10 --epochs 2 --log-dir logs --run-id run"
    options += " --strategy downpour --devices 2 --n-push 2 --data-shares fixed --summary summary.json"
    run_program(tmp_path, EXAMPLES / "cifar10.py", options.split(), 2, XDG_CACHE_HOME=str(tmp_path))
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["updates"], summary["world_size"]) == (2 * 4, 2)  # 40 training images
    assert summary["bytes_sent_per_rank"] == pytest.approx(4 * 4 * 2_472_266, rel=1e-3)  # four pushes in float32
    for rank in range(2):
        logged = scalars(tmp_path / "logs" / "cifar10" / "run" / f"rank_{rank}", "consensus/test_accuracy")
        assert logged == [(8, pytest.approx(summary["consensus_test_accuracy"]))]


@pytest.mark.forks
@pytest.mark.cases("elastic-gossip")
@pytest.mark.parametrize("strategy", ["elastic-gossip", "gossip", "all-reduce"])
def test_a_narrow_resnet_in_channels_last_resumes_exactly(tmp_path, strategy):
    def train(run, epochs):
        options = f"--data-dir images --validation 10 --batch-size 10 --epochs {epochs} --log-dir logs --run-id {run}"
        options += f" --strategy {strategy} --devices 2 --model preact_resnet18 --width 8 --channels-last --resume"
        run_program(tmp_path, EXAMPLES / "cifar10.py", options.split(), 2, XDG_CACHE_HOME=str(tmp_path))
        return torch.load(tmp_path / "logs" / "cifar10" / run / "checkpoints" / "last.ckpt")["state_dict"]

    image_folders(tmp_path / "images", size=32, train=50)
    assert train("resumed", 1)["network.1.weight"].shape == (8, 3, 3, 3)
    torch.testing.assert_close(train("resumed", 2), train("whole", 2), rtol=0, atol=0)
