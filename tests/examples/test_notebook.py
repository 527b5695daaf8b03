"""examples/replicas_in_a_notebook.ipynb: every cell runs, and its output matches the text."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from helpers.waiting import LIMIT

pytestmark = [pytest.mark.processes, pytest.mark.slow]

NOTEBOOK = Path(__file__).parents[2] / "examples" / "replicas_in_a_notebook.ipynb"


@pytest.mark.soak
def test_the_notebook_runs_and_its_killed_rank_rejoins(tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    nbformat, nbclient = pytest.importorskip("nbformat"), pytest.importorskip("nbclient")
    pytest.importorskip("ipykernel")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    nbclient.NotebookClient(notebook, timeout=4 * LIMIT, kernel_name="python3").execute(cwd=str(tmp_path))
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    assert not [output for output in outputs if output.output_type == "error"]
    assert sum("image/png" in output.get("data", {}) for output in outputs) == 2, "the curves are drawn"
    text = "".join(output.get("text", "") for output in outputs)
    assert "rank 2 lost at step 100" in text
    assert "rank 2 joined" in text
    assert "lost: 1, joined: 1" in text
    accuracies = [float(value) for value in re.findall(r"(\d+\.\d)%", text)]
    assert len(accuracies) == 5
    assert min(accuracies) > 80


def test_stored_outputs_have_plots_and_no_local_paths() -> None:
    text = NOTEBOOK.read_text()
    assert text.count('"image/png"') == 2
    assert not re.search(r"/(home|root|tmp|work|usr)/", text)
