"""The self-contained examples train after they are copied out of the checkout, and the README lists every file."""

import re
import shutil
from importlib import import_module

import pytest
from helpers.environments import LEAN
from helpers.fake_images import EXAMPLES
from helpers.forked_ranks import run_program
from helpers.launched_programs import Executed
from helpers.logged_curves import scalars
from helpers.process_list import kill, members
from helpers.tiny_language import tiny_model
from helpers.waiting import LIMIT


def copied(name, folder):
    shutil.copy(EXAMPLES / name, folder)
    return folder / name


@pytest.mark.parametrize(
    "name", ["minimal_gossip.py", "minimal_downpour.py", "fault_tolerance.py", "hugging_face_trainer.py"]
)
def test_a_script_imports_no_helper(name):
    """Forked ranks would find the helpers that other tests have imported."""
    imported = re.findall(r"^\s*(?:from|import) (\w+)", (EXAMPLES / name).read_text(), re.MULTILINE)
    assert "lightning_gossip" in imported
    assert not set(imported) & {"benchmarks", "common", *(file.stem for file in EXAMPLES.glob("*.py"))}


@pytest.mark.forks
@pytest.mark.cases("minimal_gossip")
@pytest.mark.parametrize("name", ["minimal_gossip", "minimal_downpour"])
def test_a_minimal_script_learns_and_logs_on_every_rank(tmp_path, name):
    printed = "\n".join(run_program(tmp_path, copied(f"{name}.py", tmp_path), [], 2))
    assert float(re.search(r"validation accuracy: ([\d.]+)", printed)[1]) > 0.9
    for rank in range(2):
        assert scalars(tmp_path / "logs" / name / "version_0" / f"rank_{rank}", "train_loss")


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.launches
def test_the_crashed_rank_rejoins(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    process = Executed([copied("fault_tolerance.py", tmp_path).name], LEAN, "printed.txt")
    try:
        code = process.wait(4 * LIMIT)
    finally:
        kill(members(process.pid))
    printed = (tmp_path / "printed.txt").read_text()
    assert code == 0, printed[-3000:]
    assert re.findall(r"rank 2 (lost|joined)", printed) == ["lost", "joined"]
    assert "finished with ranks [0, 1, 2], loss: 0.0000" in printed


@pytest.mark.long
@pytest.mark.forks
@pytest.mark.parametrize("ranks", [1, 2])
def test_the_hugging_face_script_saves_a_better_model(tmp_path, ranks):
    import_module("transformers.trainer")  # once, instead of in each rank
    script = copied("hugging_face_trainer.py", tmp_path)
    options = ["--model", tiny_model(tmp_path / "pretrained"), "--lr", 0.01, "--output-dir", "out"]
    printed = "\n".join(run_program(tmp_path, script, options, ranks))
    before, after = map(float, re.search(r"validation loss: ([\d.]+) -> ([\d.]+)", printed).groups())
    assert after < before - 1
    assert (tmp_path / "out" / "model.safetensors").exists()
    assert (tmp_path / "out" / f"checkpoint-{40 // ranks}").is_dir(), "the ranks have shared 40 batches"


def test_the_readme_links_every_file():
    linked = set(re.findall(r"\]\(([^#)]+)\)", (EXAMPLES / "README.md").read_text()))
    files = {file.name for file in EXAMPLES.iterdir() if file.suffix in (".py", ".ipynb", ".sh", ".yaml")}
    helpers = {f"common/{file.name}" for file in EXAMPLES.glob("common/[!_]*.py")}
    assert linked == files | helpers | {"data/README.md"}


def test_the_folder_lists_only_what_can_be_run():
    assert [file.name for file in EXAMPLES.glob("*.py") if '__name__ == "__main__"' not in file.read_text()] == []


@pytest.mark.forks
def test_a_forked_rank_knows_its_rank_before_the_trainer_starts(tmp_path):
    """Otherwise each rank's logger reserves a version, and the run gets `version_1` whenever rank 1 is faster."""
    script = tmp_path / "script.py"
    script.write_text("import lightning_gossip as lg\nlg.logger = lg.RankTensorBoardLogger('logs', name='')")
    run_program(tmp_path, script, [], 2)
    assert [folder.name for folder in (tmp_path / "logs").iterdir()] == ["version_0"]
