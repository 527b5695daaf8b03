"""The example notebook and the README's first lines run in a Jupyter kernel on a workstation."""

import json
import re
import tempfile
from pathlib import Path

import pytest
from helpers.doc_pages import python_blocks
from helpers.printed_changes import membership_changes
from helpers.waiting import LIMIT
from helpers.workstation import EIGHT_CORES, WORKSTATION

NOTEBOOK = Path(__file__).parents[2] / "examples" / "replicas_in_a_notebook.ipynb"


def run_cells(folder, cells):
    """Run the cells in a new kernel, and return their outputs; raise if one fails."""
    nbformat = pytest.importorskip("nbformat")
    nbclient = pytest.importorskip("nbclient")
    pytest.importorskip("ipykernel")
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in (EIGHT_CORES, *cells)])
    environment = WORKSTATION | {"WITH_EXTRAS": "1", "TMPDIR": str(folder), "IPYTHONDIR": str(folder)}
    client = nbclient.NotebookClient(notebook, timeout=round(4 * LIMIT), kernel_name="python3")
    # Unix sockets, because another test can take a TCP port between Jupyter's choice and the kernel's start.
    with tempfile.TemporaryDirectory() as sockets:  # not within `folder`: their paths must be shorter than 108 bytes
        client.config.KernelManager.transport = "ipc"
        client.config.KernelManager.ip = str(Path(sockets, "kernel"))
        client.execute(cwd=str(folder), env=environment)
    return [output for cell in notebook.cells for output in cell.outputs]


@pytest.mark.launches
def test_the_readme_forks_in_a_kernel_and_says_so_once(tmp_path):
    first_lines, script, *_ = python_blocks("README.md")
    checks = (
        "print('method:', trainer.strategy.options.start_method, 'error:', (model.layer.weight - 1).abs().max().item())"
    )
    outputs = run_cells(tmp_path, [first_lines, script, checks])
    text = "".join(output.get("text", "") for output in outputs)
    assert text.count("Using `start_method='fork'`") == 1
    assert float(re.search(r"method: fork error: (\S+)", text)[1]) < 0.01


@pytest.mark.launches
@pytest.mark.faults
def test_the_notebook_runs_and_its_killed_rank_rejoins(tmp_path):
    cells = json.loads(NOTEBOOK.read_text())["cells"]
    outputs = run_cells(tmp_path, ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"])
    assert sum("image/png" in output.get("data", {}) for output in outputs) == 2, "the curves are drawn"
    text = "".join(output.get("text", "") for output in outputs)
    assert membership_changes(text) == [
        "rank 2 lost (its process is gone); 3 of 4 go on",
        "rank 2 joined from rank 0; 4 of 4 go on",
    ], text
    assert "lost: 1, joined: 1" in text
    accuracies = [float(value) for value in re.findall(r"(\d+\.\d)%", text)]
    assert len(accuracies) == 5
    assert min(accuracies) > 80


def test_stored_outputs_have_plots_and_no_local_paths() -> None:
    text = NOTEBOOK.read_text()
    assert text.count('"image/png"') == 2
    assert not re.search(r"/(home|root|tmp|work|usr)/", text)
