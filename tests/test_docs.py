"""The examples of the documentation run. `checks/test_pages.py` has the checks that run no code."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import lightning
import pytest
import torch
import torch.distributed as dist
from helpers.doc_pages import FENCE, PAGES, ROOT
from helpers.forked_ranks import run_program
from helpers.logged_curves import AsProcess
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.accelerators import CUDAAccelerator, MPSAccelerator
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import lightning_gossip


class Model(LightningModule):
    """The model that the examples call `model`."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 1)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = batch
        return nn.functional.mse_loss(self(x), y)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


def names_of_the_pages() -> dict[str, Any]:
    """Return the names that an example may use without defining them (CONTRIBUTING.md)."""
    model = Model()
    public = {name: getattr(lightning_gossip, name) for name in lightning_gossip.__all__}
    return public | {
        "L": lightning,
        "LightningModule": LightningModule,
        "Trainer": Trainer,
        "evaluate": lambda module: None,
        "loader": DataLoader(TensorDataset(torch.randn(16, 4), torch.randn(16, 1)), batch_size=8),
        "loss": nn.functional.mse_loss,
        "model": model,
        "optimizer": torch.optim.SGD(model.parameters(), lr=0.1),
        "rank": 0,
        "torch": torch,
    }


def examples(page: str) -> Iterator[tuple[str, ast.Module]]:
    """Return the Python examples of a page: the text after `python` in the opening line, and the compiled code."""
    text = (ROOT / page).read_text()
    for found in FENCE.finditer(text):
        language, _, rest = found["info"].strip().partition(" ")
        if language == "python":
            line = text.count("\n", 0, found.start("body"))
            yield rest, ast.increment_lineno(ast.parse(found["body"], page), line)


@pytest.fixture
def alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Provide a process group with this process only, and a temporary folder."""
    monkeypatch.chdir(tmp_path)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.parametrize("page", [page for page in PAGES if "```python" in (ROOT / page).read_text()])
@pytest.mark.usefixtures("alone")
@pytest.mark.filterwarnings("ignore:.*trains a single rank")
def test_examples_run(page: str, as_process: AsProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    for accelerator in (CUDAAccelerator, MPSAccelerator):  # this node may have fewer devices than a page names
        monkeypatch.setattr(accelerator, "is_available", staticmethod(lambda: False))
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    names = names_of_the_pages() | {"__name__": page}
    for info, code in examples(page):
        assert info in ("", "no-run"), f"{page}: ```python {info}"
        compiled = compile(code, str(ROOT / page), "exec")
        if not info:
            exec(compiled, names)


def outer_momenta() -> Iterator[Any]:
    """Yield the arguments of each call and command with gossip's outer momentum, and its optimizers' momenta."""
    for page in [*PAGES, "examples/README.md", "examples/gpt.py", "examples/cifar10.py"]:
        text = (ROOT / page).read_text()
        for command in re.findall(r"python examples/.*--outer-momentum.*", text):
            flags = dict(re.findall(r"--([\w-]+) ([^-\s]\S*)", command))
            if flags.get("strategy", "elastic-gossip") == "elastic-gossip":
                period = int(flags.get("period", 25 if "gpt.py" in command else 1))
                options = {"period": period, "outer_momentum": float(flags["outer-momentum"])}
                yield pytest.param(options, [float(flags.get("momentum", 0.9))], id=page)
        for _, code in examples(page):
            calls = [ast.unparse(node) for node in ast.walk(code) if isinstance(node, ast.Call)]
            if not any("outer_momentum" in call for call in calls):
                continue
            optimizers = [call for call in calls if call.startswith("torch.optim.") and "lr_scheduler" not in call]
            groups = [eval(call, {"torch": torch, "model": Model(), "self": Model()}).defaults for call in optimizers]
            momenta = [group["betas"][0] if "betas" in group else group["momentum"] for group in groups]
            for call in calls:
                if call.startswith(("ElasticGossipStrategy(", "Gossip(")) and "outer_momentum" in call:
                    options = eval(call, {call.partition("(")[0]: dict})
                    yield pytest.param(options, momenta or [0.9], id=page)  # the usual one, if the page names none


@pytest.mark.parametrize(("options", "momenta"), list(outer_momenta()))
def test_no_example_has_two_high_momenta(options: dict[str, Any], momenta: list[float]) -> None:
    scheme = lightning_gossip.ElasticGossipStrategy(**options).scheme
    assert scheme.momentum_warning(0.99), "the example has an outer momentum"
    assert [scheme.momentum_warning(momentum) for momentum in momenta] == [""] * len(momenta)


def run_guide(name: str, folder: Path) -> list[str]:
    """Run the script that a guide starts with on its four ranks, and return the lines that it prints."""
    script = folder / "train.py"
    script.write_text(next(FENCE.finditer((ROOT / "docs" / "howto" / f"{name}.md").read_text()))["body"])
    return run_program(folder, script, [], 4)


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.parametrize("name", ["gossip", "downpour"])
def test_the_script_of_a_guide_learns(name: str, tmp_path: Path) -> None:
    pytest.importorskip("sklearn")
    accuracies = re.findall(r"^accuracy ([\d.]+),", "\n".join(run_guide(name, tmp_path)), re.MULTILINE)
    assert len(accuracies) == 3
    assert float(accuracies[-1]) > 0.8  # chance is 0.1, and Downpour's result depends on timing


@pytest.mark.long
@pytest.mark.forks
def test_the_script_of_the_tensorboard_guide_logs_every_rank(tmp_path: Path) -> None:
    event_files = pytest.importorskip("lightning_gossip.tools.event_files")
    run_guide("tensorboard", tmp_path)
    run = event_files.read_run(tmp_path / "logs" / "regression" / "version_0")
    for tag in ("train_loss", "gossip/partner_distance"):
        assert (run.last(tag) < 0.01).tolist() == [True] * 4
