"""The `lightning` and `pytorch_lightning` distributions: which one is used, errors when mixed, and equal training."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.environments import LEAN
from helpers.waiting import LIMIT

from lightning_gossip.trainer import distribution
from lightning_gossip.trainer.internals import names as lightning_names

TESTS = Path(__file__).parents[1]
OTHER = {"lightning.pytorch": "pytorch_lightning", "lightning.fabric": "lightning_fabric"}


@pytest.fixture
def undecided(monkeypatch: pytest.MonkeyPatch) -> None:
    """Restore the state of a process that has not imported Lightning yet."""
    monkeypatch.setattr(distribution, "_bound", [])
    monkeypatch.setattr(distribution, "_asked", [])
    for name in (*OTHER, *OTHER.values()):
        monkeypatch.delitem(sys.modules, name, raising=False)


@pytest.mark.usefixtures("undecided")
@pytest.mark.parametrize(
    ("imported", "expected"),
    [
        ((), "lightning.pytorch"),
        (("lightning.pytorch",), "lightning.pytorch"),
        (("pytorch_lightning",), "pytorch_lightning"),
        (("lightning_fabric",), "pytorch_lightning"),
        (("lightning.fabric",), "lightning.pytorch"),
        (("pytorch_lightning", "lightning.pytorch"), "lightning.pytorch"),
    ],
)
def test_classes_bind_to_the_imported_distribution(
    imported: tuple[str, ...], expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in imported:
        monkeypatch.setitem(sys.modules, name, ast)
    assert distribution.bound() == expected
    monkeypatch.setitem(sys.modules, "pytorch_lightning", ast)  # later imports change nothing
    assert distribution.bound() == expected


@pytest.mark.usefixtures("undecided")
def test_classes_bind_to_pytorch_lightning_if_lightning_is_not_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(distribution, "find_spec", lambda name: None)
    assert distribution.bound() == "pytorch_lightning"


@pytest.mark.usefixtures("undecided")
def test_use_lightning_selects_the_distribution() -> None:
    distribution.use_lightning("pytorch_lightning")
    assert distribution.bound() == "pytorch_lightning"
    distribution.use_lightning("pytorch_lightning")
    with pytest.raises(RuntimeError, match=r"bound to `pytorch_lightning`.*use_lightning\('lightning.pytorch'\)"):
        distribution.use_lightning("lightning.pytorch")
    with pytest.raises(ValueError, match=r"must be one of 'lightning.pytorch', 'pytorch_lightning'; got 'torch'"):
        distribution.use_lightning("torch")  # type: ignore[arg-type]


def test_both_branches_import_the_same_packages() -> None:
    tree = ast.parse(Path(str(lightning_names.__file__)).read_text())
    [choice] = [node for node in tree.body if isinstance(node, ast.If)]
    one, other = ({line.names[0].asname: line.names[0].name for line in half} for half in (choice.body, choice.orelse))
    assert {alias: OTHER[name] for alias, name in one.items()} == other


PROGRAM = """
import sys
import {package} as pl
import lightning_gossip
from {package}.demos.boring_classes import BoringModel

def main():
    named = sys.argv[1]
    for strategy in (named,) if "spawn" in named else (lightning_gossip.ElasticGossipStrategy(), named):
        trainer = pl.Trainer(strategy=strategy, accelerator="cpu", devices=2, max_steps=4, limit_val_batches=1,
                             logger=False, enable_progress_bar=False, enable_model_summary=False)
        trainer.fit(BoringModel())
    [ddp] = (c for c in type(trainer.strategy).__mro__ if c.__name__ == "DDPStrategy")
    print(ddp.__module__, "{other}" in sys.modules)

if __name__ == "__main__":
    main()
"""


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("named", ["downpour", "gossip_spawn"])
@pytest.mark.parametrize(
    ("package", "other"), [("lightning.pytorch", "pytorch_lightning"), ("pytorch_lightning", "lightning.pytorch")]
)
def test_each_distribution_trains_without_importing_the_other(
    package: str, other: str, named: str, tmp_path: Path
) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM.format(package=package, other=other))
    command = [sys.executable, str(program), named]
    done = subprocess.run(command, env=LEAN, capture_output=True, text=True, timeout=LIMIT, check=False, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-3000:]
    ranks = 1 if "spawn" in named else 2
    assert done.stdout.splitlines()[-ranks:] == [f"{package}.strategies.ddp False"] * ranks


REFUSED = """
import lightning.pytorch, pytorch_lightning, lightning_gossip
for strategy in (lightning_gossip.ElasticGossipStrategy(), "elastic_gossip"):
    try:
        pytorch_lightning.Trainer(strategy=strategy, accelerator="cpu", devices=2, logger=False, barebones=True)
    except (ValueError, RuntimeError) as error:
        print(error)
"""


@pytest.mark.long
@pytest.mark.processes
def test_the_error_for_a_trainer_of_the_other_distribution_names_the_solution() -> None:
    command = [sys.executable, "-c", REFUSED]
    done = subprocess.run(command, env=LEAN, capture_output=True, text=True, timeout=LIMIT, check=True)
    lines = done.stdout.splitlines()
    assert len(lines) == 2
    for text in lines:
        assert "lightning.pytorch`" in text
        assert "lightning_gossip.use_lightning('pytorch_lightning')" in text


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize(
    "part",
    [
        "strategies/test_strategies.py::test_a_fit_equals_its_replay",
        *(
            pytest.param(part, marks=pytest.mark.soak)
            for part in (
                "strategies/test_strategies.py",
                "trainer/test_evaluation_window.py",
                "parameter_server/test_downpour.py",
                "trainer/checkpoints/test_checkpoint.py::test_a_resumed_run_equals_an_unbroken_one_bit_for_bit",
            )
        ),
    ],
)
def test_a_part_of_the_suite_passes_with_the_other_distribution(part: str) -> None:
    command = [sys.executable, "-m", "pytest", "-x", "-p", "helpers.other_lightning", str(TESTS / part)]
    environment = LEAN | {"PYTHONPATH": f"{TESTS}:{LEAN['PYTHONPATH']}"}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=4 * LIMIT, check=False)
    assert done.returncode == 0, done.stdout[-5000:]
    assert " passed" in done.stdout
