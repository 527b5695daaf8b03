"""The tests on the mock GPU find errors with streams: each is planted in a copy of the project."""

import shutil
import subprocess
import sys

import pytest
from helpers.environments import LEAN
from helpers.waiting import LIMIT

from benchmarks import ROOT
from benchmarks.shared import mock_gpu

COPIES = "replica/snapshots/host_copies.py"
PIPELINE, PAIRWISE = "replica/snapshots/pipeline.py", "transport/pairwise"
LIKE_THE_CPU = "tests/gpu/test_streams.py::test_a_training_has_no_race_and_equals_that_on_the_cpu[{}]".format
DOWNPOUR = "tests/gpu/test_streams.py::test_a_training_at_each_ranks_pace_has_no_race[downpour-options1]"
ASYNCHRONOUS = (
    "tests/gpu/test_asynchronous_on_device.py::test_replicas_on_a_device_equal_the_replay_of_their_records[{}]".format
)

ERRORS = {
    "the copy does not wait for the packing": (
        (PIPELINE, "stream.wait_stream(current_stream(self._device))", "pass"),
        (LIKE_THE_CPU("shared memory"), "race: "),
    ),
    "a link sends before the copy is complete": (
        ("transport/link.py", "pipeline.before_send(where.stop)", "pass"),
        (LIKE_THE_CPU("links"), "race: "),
    ),
    "a snapshot is announced too early": (
        (f"{PAIRWISE}/link_transport.py", "    staged.ready()\n", ""),
        (LIKE_THE_CPU("shared memory"), "are not"),
    ),
    "a piece is announced too early": (
        (f"{PAIRWISE}/link_transport.py", "        staged.ready(where.stop)\n", ""),
        ("tests/gpu/test_pipeline.py::test_a_piece_in_shared_memory_is_announced_once_it_is_there", "race: "),
    ),
    "packing does not wait for the last copy": (
        (PIPELINE, "self._download.follow()", "pass"),
        (LIKE_THE_CPU("outer step"), "race: "),
    ),
    "a thread waits on the first GPU": (
        (PIPELINE, "with selected(self._device):\n                event", "if True:\n                event"),
        (LIKE_THE_CPU("links"), "context on the first GPU"),
    ),
    "a round is applied before the GPU has made its outer step": (
        ("exchange/rounds/aggregation.py", "if upload is None else upload.working()", "if True else None"),
        (LIKE_THE_CPU("local sgd"), "race: "),
    ),
    "a pull is mixed before it is on the GPU": (
        ("parameter_server/worker/pull_upload.py", "self._upload.wait()", "pass"),
        (DOWNPOUR, "race: "),
    ),
    "a push is read before it is on the host": (
        (COPIES, "        self._await(self._record(), uses)", "        [use() for use in uses]"),
        (DOWNPOUR, "race: "),
    ),
    "a pull is overwritten while it is copied": (
        (COPIES, "_buffers_for(device) if any(", "_Buffers(device) if any("),
        (DOWNPOUR, "race: "),
    ),
    "mixing does not wait for NCCL": (
        ("transport/nccl.py", "dist.batch_isend_irecv(operations) if", "dist.batch_isend_irecv(operations)[:0] if"),
        (LIKE_THE_CPU("nccl"), "race: "),
    ),
    "a collective gets a tensor of the CPU": (
        ("coordination/collectives.py", "else devices[0]", 'else torch.device("cpu")'),
        (LIKE_THE_CPU("nccl"), "No backend type associated with device type cpu"),
    ),
    "a pinned buffer is filled again too early": (
        (COPIES, "            self._await(copied, uses)", "            [use() for use in uses]"),
        ("tests/gpu/test_waits.py::test_waits_do_not_grow_with_the_tensors[diloco]", "race: "),
    ),
    "an asynchronous link sends before the copy is complete": (
        ("exchange/asynchronous/payloads.py", "own.staged.ready()", "pass"),
        (ASYNCHRONOUS("elastic"), "race: "),
    ),
    "an answer is packed beside the update": (
        ("exchange/asynchronous/snapshots.py", ".stream(current.stream)", ".stream(None)"),
        (ASYNCHRONOUS("elastic"), "race: "),
    ),
    "a puller's copy does not wait for the update": (
        ("exchange/asynchronous/snapshots.py", ", after=current.stream", ""),
        (ASYNCHRONOUS("pull"), "race: "),
    ),
}
"""For each error: the file, its text and the replacement; the test that must fail, and what it then says."""


@pytest.mark.parametrize("error", ERRORS)
def test_an_error_has_one_place_in_the_package(error):
    (path, old, _), _ = ERRORS[error]
    assert (ROOT / "lightning_gossip" / path).read_text().count(old) == 1


@pytest.mark.soak
@pytest.mark.processes
@pytest.mark.skipif(mock_gpu.COMPILER is None, reason="the mock GPU needs a C++ compiler")
@pytest.mark.parametrize("error", ERRORS)
@pytest.mark.linux
def test_a_planted_error_is_found(tmp_path, error):
    (path, old, new), (test, said) = ERRORS[error]
    for folder in ("lightning_gossip", "benchmarks", "examples", "tests"):
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("stored", "results"))
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    (tmp_path / "build").symlink_to(mock_gpu.library().parent)
    file = tmp_path / "lightning_gossip" / path
    file.write_text(file.read_text().replace(old, new))
    command = sys.executable, "-m", "pytest", test
    done = subprocess.run(command, cwd=tmp_path, env=LEAN, capture_output=True, text=True, timeout=LIMIT, check=False)
    assert done.returncode == 1, done.stdout[-3000:]
    assert said in done.stdout, done.stdout[-3000:]
