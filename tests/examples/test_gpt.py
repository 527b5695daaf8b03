"""The byte-level GPT: its network, its text, and runs from the command line."""

import json
import math
import os
import subprocess
import sys
from argparse import Namespace
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from helpers.fake_images import EXAMPLES
from helpers.forked_ranks import run_program
from helpers.waiting import LIMIT

sys.path.insert(0, str(EXAMPLES))

from common import command_line, text_data, text_files
from common.data_shards import make_sampler
from common.language_model import GPT, SIZES, LanguageModel

pytestmark = pytest.mark.forks


@pytest.mark.parametrize(("name", "millions"), [("nano", 0.17), ("micro", 0.84), ("small", 4.9)])
def test_networks_have_the_stated_sizes(name: str, millions: float) -> None:
    network = GPT(SIZES[name])
    assert sum(p.numel() for p in network.parameters()) / 1e6 == pytest.approx(millions, abs=0.05)


def test_predictions_depend_only_on_earlier_bytes() -> None:
    torch.manual_seed(0)
    network = GPT(SIZES["nano"])
    data = torch.randint(256, (2, 64))
    other = data.clone()
    other[:, 40] = (other[:, 40] + 1) % 256
    one, two = network(data), network(other)
    assert one.shape == (2, 64, 256)
    torch.testing.assert_close(one[:, :40], two[:, :40])
    assert (one[:, 40:] - two[:, 40:]).abs().amax(dim=(0, 2)).min() > 1e-4, "all later predictions depend on it"


def test_the_first_and_the_last_layer_share_weights() -> None:
    network = GPT(SIZES["nano"])
    assert sum(p.shape[0] == 256 for p in network.parameters() if p.dim() == 2 and p.shape[1] == 64) == 3 + 1
    loss = torch.nn.functional.cross_entropy(
        network(torch.randint(256, (8, 64))).flatten(0, 1), torch.zeros(512).long()
    )
    assert float(loss.detach()) == pytest.approx(math.log(256), abs=0.3), "an untrained model has no information"
    loss.backward()
    assert network.embedding.weight.grad is not None
    assert (network.embedding.weight.grad.abs().sum(dim=1) > 0).all(), "also of bytes that are not in the input"


def books(folder: Path, count: int = 40) -> Path:
    """Text of three words in random order: 0.2 nats per byte of information; single letters alone have 2.6."""
    generator = np.random.default_rng(0)
    words = [bytes(generator.integers(97, 123, size=5, dtype=np.uint8)) for _ in range(3)]
    for number in range(count):
        text = b" ".join(words[k] for k in generator.integers(3, size=1000))
        (folder / f"{number:02}.txt").write_bytes(text)
    (folder / "image.bin").write_bytes(bytes(100))
    return folder


def data_of(folder: Path, monkeypatch: pytest.MonkeyPatch, **options: Any) -> text_data.TextData:
    monkeypatch.setattr(text_data.corpus, "__defaults__", (folder / "cache",))
    args = {"data_dir": folder / "books", "text_bytes": None, "batch_size": 8, "data_shares": "fixed", "seed": 0}
    (folder / "books").mkdir(exist_ok=True)
    books(folder / "books")
    data = text_data.TextData(Namespace(**(args | options)), context=64)
    data.setup("fit")
    return data


def test_text_is_memory_mapped_and_every_window_is_in_one_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = data_of(tmp_path, monkeypatch)
    assert isinstance(data.data, np.memmap)
    whole = b"".join(path.read_bytes() for path in sorted((tmp_path / "books").glob("*.txt")))
    assert data.data.tobytes() == whole
    windows = torch.cat(data.split)
    assert windows.sort().values.tolist() == list(range((len(whole) - 1) // 64))
    assert len(data.split.validation) == pytest.approx(len(windows) / 20, rel=0.2)
    inputs, following = next(iter(data.val_dataloader()))
    begin = int(data.split.validation[0]) * 64
    assert bytes(inputs[0].tolist()) == whole[begin : begin + 64]
    assert bytes(following[0].tolist()) == whole[begin + 1 : begin + 65]
    limited = data_of(tmp_path, monkeypatch, text_bytes=5000)
    assert limited.data.tobytes() == whole[:5000]


@pytest.mark.long
def test_the_text_of_the_benchmarks_is_the_standard_library() -> None:
    files = text_files.Texts(None).files
    assert len(files) > 100
    assert all(path.suffix == ".py" and "site-packages" not in path.parts for path in files)


def test_contiguous_shares_are_disjoint_ranges() -> None:
    samplers = [make_sampler("contiguous", torch.empty(103), rank, 4, 0) for rank in range(4)]
    for rank, sampler in enumerate(samplers):
        assert sorted(sampler) == list(range(25 * rank, 25 * (rank + 1)))
        assert list(sampler) != sorted(sampler), "in an order of its own"


def test_a_folder_without_text_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(text_files.DataNotFoundError, match="there is no text in"):
        list(text_files.Texts(tmp_path).documents(None))


@pytest.mark.long
def test_the_language_model_learns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pl.seed_everything(0, verbose=False)
    data = data_of(tmp_path, monkeypatch)
    trainer = pl.Trainer(
        accelerator="cpu",
        max_steps=150,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        num_sanity_val_steps=0,
    )
    model = LanguageModel(SIZES["nano"], lr=3e-3)
    trainer.fit(model, data)
    [tested] = trainer.test(model, data, verbose=False)
    assert tested["test_loss"] < 1.0
    assert trainer.optimizers[0].param_groups[0]["lr"] == pytest.approx(3e-4, rel=0.05), "the cosine's end"


def strategy_of(*options: str, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(sys, "argv", ["example.py", *options])
    return command_line.parse(command_line.make_parser("An example.")).strategy_object


def test_orthogonalize_from_the_command_line(monkeypatch, capsys):
    assert strategy_of(monkeypatch=monkeypatch).options.orthogonalize is False
    assert strategy_of("--orthogonalize", monkeypatch=monkeypatch).options.orthogonalize is True
    assert strategy_of("--strategy=diloco", "--orthogonalize=1.5", monkeypatch=monkeypatch).options.orthogonalize == 1.5
    for unsupported in ("--strategy=all-reduce", "--asynchronous"):
        with pytest.raises(SystemExit):
            strategy_of(unsupported, "--orthogonalize", monkeypatch=monkeypatch)
        assert "synchronous gossip" in capsys.readouterr().err


def test_outer_steps_from_the_command_line(monkeypatch: pytest.MonkeyPatch) -> None:
    rounds = ("--period", "32", "--delay", "5")
    diloco = strategy_of("--strategy", "diloco", "--fragments", "4", *rounds, monkeypatch=monkeypatch)
    assert (
        diloco.hyperparameters.items() >= {"outer_lr": 0.4, "outer_momentum": 0.7, "fragments": 4, "period": 32}.items()
    )
    local = strategy_of("--strategy", "local-sgd", *rounds, monkeypatch=monkeypatch)
    assert local.hyperparameters.items() >= {"period": 32, "delay": 5, "evaluate": "replica"}.items()
    outer = ("--outer-lr", "0.5", "--outer-momentum", "0.8", "--outer-warmup", "90")
    gossip = strategy_of(*outer, *rounds, monkeypatch=monkeypatch)
    expected = {"outer_lr": 0.5, "outer_momentum": 0.8, "outer_warmup": 90, "alpha": 0.5}
    assert gossip.hyperparameters.items() >= expected.items()
    assert strategy_of(monkeypatch=monkeypatch).scheme.outer is None


def test_the_batch_is_divided_among_the_ranks_of_unlike_machines(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "none")
    monkeypatch.setenv("WORLD_SIZE", "3")
    assert strategy_of("--devices", "2", "--num-nodes", "2", "--batch-size", "15", monkeypatch=monkeypatch)
    with pytest.raises(SystemExit):
        strategy_of("--devices", "2", "--num-nodes", "2", "--batch-size", "16", monkeypatch=monkeypatch)


def test_an_automatic_period_takes_batches_on_demand_unless_shares_are_given(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def parsed(options: str) -> Any:
        monkeypatch.setattr(sys, "argv", ["example.py", *options.split()])
        return command_line.parse(command_line.make_parser("An example."))

    auto = parsed("--strategy local-sgd --period auto")
    assert (auto.strategy_object.hyperparameters["period"], auto.data_shares) == ("auto", "load-balancing")
    for options in ("--period auto --data-shares fixed", "--period auto --dirichlet 1", "--period 4"):
        assert parsed(f"--strategy diloco {options}").data_shares == "fixed"
    assert parsed("--strategy local --period auto").data_shares == "fixed", "the run to compare with"
    for options, message in (("--period auto", "needs --strategy local-sgd or diloco"), ("--period x", "or auto")):
        with pytest.raises(SystemExit):
            parsed(options)
        assert message in capsys.readouterr().err


@pytest.mark.soak
@pytest.mark.parametrize(
    ("strategy", "as_a_user"),
    [
        ("diloco", False),
        ("diloco", True),
        ("elastic-gossip", True),
    ],
)
@pytest.mark.launches
def test_a_run_from_the_command_line(
    tmp_path: Path, strategy: str, as_a_user: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = tmp_path / ".cache" / "lightning-gossip"
    monkeypatch.setattr(text_data.corpus, "__defaults__", (cache,))  # the home folder of this process is the user's
    (tmp_path / "books").mkdir()
    books(tmp_path / "books")
    arguments = f"--devices 2 --batch-size 16 --strategy {strategy} --outer-momentum 0.9 --period 25"
    arguments += f" --data-dir {tmp_path}/books --log-dir {tmp_path}/logs --summary {tmp_path}/summary.json"
    program, environment = EXAMPLES / "gpt.py", {"HOME": str(tmp_path), "PYTHONPATH": f"{EXAMPLES.parent}"}
    if as_a_user:
        command = [sys.executable, str(program), *arguments.split()]
        whole = os.environ | environment
        done = subprocess.run(command, capture_output=True, text=True, timeout=4 * LIMIT, env=whole, check=False)
        assert done.returncode == 0, done.stderr[-2000:]
        printed = done.stdout
    else:
        printed = "\n".join(run_program(tmp_path, program, arguments.split(), 2, **environment))
    assert "val_loss" in printed
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert summary["strategy_arguments"]["outer_momentum"] == 0.9
    assert max(summary["test_loss"]) < 1.0
    assert summary["consensus_test_loss"] < 1.0
    rounds = summary["updates"] // 25
    parameters = 4 * sum(p.numel() for p in GPT(SIZES["nano"]).parameters())
    assert summary["bytes_sent_per_rank"] == pytest.approx(rounds * parameters, rel=0.01), "two ranks send N each"
    assert list(cache.glob("text-*.bin"))
