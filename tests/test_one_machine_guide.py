"""The script of docs/howto/one_machine.md runs, and shows what the page says."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress

import pandas as pd
import pytest
from helpers.doc_pages import FENCE, ROOT
from helpers.environments import WITH_EXTRAS
from helpers.waiting import LIMIT

from lightning_gossip.__main__ import main


@pytest.mark.long
@pytest.mark.launches
@pytest.mark.timeout(18 * LIMIT)
def test_the_ring_leaves_replicas_furthest_apart_for_the_same_bytes(tmp_path):
    pytest.importorskip("sklearn")
    event_files = pytest.importorskip("lightning_gossip.tools.event_files")
    page = (ROOT / "docs" / "howto" / "one_machine.md").read_text(encoding="utf-8")
    (tmp_path / "compare.py").write_text(next(FENCE.finditer(page))["body"], encoding="utf-8")
    environment = WITH_EXTRAS | {"CUDA_VISIBLE_DEVICES": ""}
    with subprocess.Popen(
        [sys.executable, "compare.py"], cwd=tmp_path, env=environment, start_new_session=True
    ) as script:
        try:
            assert script.wait(15 * LIMIT) == 0  # fifteen trainings
        finally:
            with suppress(ProcessLookupError):
                os.killpg(script.pid, signal.SIGKILL)

    folder = tmp_path / "logs" / "sweep"
    ring, *others = (event_files.read_run(folder / name / "version_0") for name in ("ring_1", "exponential_1"))

    def distance(run):
        return run.evaluations("gossip/consensus_distance")["mean"].mean()

    for run in (ring, *others):
        assert len(run.ranks) == 8
        assert run.last("val_accuracy").min() > 0.6  # a replica that knows only its own shard has about 0.2
    for run in others:
        assert run.last("gossip/bytes_sent").tolist() == ring.last("gossip/bytes_sent").tolist()
        assert 1.2 < distance(ring) / distance(run) < 1.8

    assert main(["report", str(folder), "--out", str(tmp_path / "report")]) == 0
    table = (tmp_path / "report" / "groups.tex").read_text(encoding="utf-8")
    assert len(re.findall(r"Elastic gossip & \w+ & \w+ & 3 &", table)) == 4
    ddp, *gossip = pd.read_csv(tmp_path / "report" / "groups.csv").to_dict("records")
    assert (ddp["compared"], ddp["traffic_is"], ddp["updates"]) == ("baseline", "computed", 132)
    for row in gossip:
        assert (row["compared"], row["updates"]) == ("paired", 132)
        assert row["val_accuracy_percent_difference"] < 0 < row["traffic_ratio"] < 1
