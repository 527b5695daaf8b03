"""Jobs on a real SLURM, whose nodes are namespaces. `slurm_cluster.sh build/slurm unpack` downloads it."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import namedtuple
from itertools import pairwise
from pathlib import Path

import pytest
from helpers.doc_pages import ROOT
from helpers.environments import LEAN
from helpers.waiting import LIMIT, until

pytestmark = [pytest.mark.soak, pytest.mark.launches, pytest.mark.faults]

UNPACKED, RECIPE, TASK = ROOT / "build/slurm/root", ROOT / "examples/slurm.sh", ROOT / "tests/programs/cluster_task.py"
Step = namedtuple("Step", "time number members job")


class Cluster:
    def __init__(self, folder):
        self.folder = folder
        self.environment = LEAN | {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), LEAN["PATH"]]),
            "PYTHONPATH": os.pathsep.join([str(ROOT), LEAN["PYTHONPATH"]]),
        }

    def __call__(self, *arguments, **variables):
        command = [Path(__file__).with_name("slurm_cluster.sh"), self.folder, *map(str, arguments)]
        environment = self.environment | variables
        done = subprocess.run(command, env=environment, cwd=self.folder, capture_output=True, text=True, timeout=LIMIT)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def pythons(self):
        return [
            line
            for k in range(1, 5)
            for line in self("on", f"node{k}", "ps", "-eo", "args").splitlines()
            if "python" in line
        ]


class Job:
    """A submitted job, whose tasks write to ``folder``."""

    def __init__(self, cluster, folder, *arguments, **variables):
        folder.mkdir(exist_ok=True)
        self.cluster, self.folder = cluster, folder
        options = ["--parsable", f"--output={folder}/%j.out", "--open-mode=append"]
        self.id = cluster("on", "head", "sbatch", *options, *arguments, **variables)

    def printed(self):
        file = self.folder / f"{self.id}.out"
        return file.read_text() if file.exists() else ""

    def field(self, name):
        return re.search(rf"\b{name}=(\S+)", self.cluster("on", "head", "scontrol", "show", "job", self.id))[1]

    def has_ended(self):
        return self.field("JobState") not in ("PENDING", "RUNNING", "COMPLETING")

    def steps(self, rank):
        file = self.folder / f"steps_{rank}"
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return [Step(*map(float, line.split())) for line in lines]

    def trains(self, ranks, members):
        """Wait until each of ``ranks`` has made ten further steps among that many members."""
        before = {rank: len(self.steps(rank)) for rank in ranks}

        def have():
            assert not self.has_ended(), self.printed()
            return all(sum(step.members == members for step in self.steps(k)[n:]) >= 10 for k, n in before.items())

        until(have, look=0.5)

    def kill(self, rank):
        (order := self.folder / f"kill_{rank}").touch()
        until(lambda: not order.exists())

    def end(self, seconds=LIMIT):
        (self.folder / "enough").touch()
        until(self.has_ended, seconds, look=0.5)
        return self.field("JobState")

    def results(self):
        return [file.read_text() for file in self.folder.glob("result_*")]

    def address(self):
        return dict(pair.split("=") for pair in re.search("to join: (.*)", self.printed())[1].split())


@pytest.fixture
def cluster(request):
    if os.geteuid() != 0 or not UNPACKED.exists() or not shutil.which("ip"):
        pytest.skip("needs root, iproute2, and SLURM in build/slurm")
    with tempfile.TemporaryDirectory() as folder:  # a short path, for munge's socket
        Path(folder, "root").symlink_to(UNPACKED)
        cluster = Cluster(Path(folder))
        try:
            cluster("up", **getattr(request, "param", {}))
            yield cluster
        finally:
            cluster("down")


def recipe(cluster, folder, *options, nodes=3, lost_after=3600, **variables):
    task = [TASK, folder, "--nodes", nodes, "--min-replicas", 1, "--lost-after", lost_after]
    job = Job(cluster, folder, *options, *[f"--nodes={nodes}"] * (nodes != 3), RECIPE, *task, **variables)
    job.trains(range(nodes), nodes)
    return job


def test_a_killed_task_costs_no_wait_for_silence_and_is_restarted(cluster, tmp_path, record_property):
    job = recipe(cluster, tmp_path)
    job.kill(1)
    job.trains([0, 2], 2)  # `lost_after` is an hour
    record_property("pause", max(b.time - a.time for k in (0, 2) for a, b in pairwise(job.steps(k)[5:])))
    job.trains([0, 1, 2], 3)
    assert job.end() == "COMPLETED", job.printed()
    assert job.results() == job.results()[:1] * 3
    assert [step.number for step in job.steps(0)] == list(range(len(job.steps(0))))
    until(lambda: not cluster.pythons(), look=0.5)


def test_a_task_that_restarts_after_the_end_lets_the_job_complete(cluster, tmp_path):
    job = recipe(cluster, tmp_path, nodes=2)
    job.kill(1)
    assert job.end() == "COMPLETED", job.printed()
    assert len(job.results()) == 1


def test_restarts_are_bounded(cluster, tmp_path):
    job = Job(cluster, tmp_path, RECIPE, "-c", "import os; os.write(1, b'attempt '); exit(7)")
    assert (job.end(), job.field("ExitCode"), job.printed().count("attempt")) == ("FAILED", "7:0", 3 * 4)
    until(lambda: not cluster.pythons(), look=0.5)


def test_two_jobs_on_the_same_nodes_stay_apart(cluster, tmp_path):
    first = recipe(cluster, tmp_path / "first", "--nodelist=node[1-2]", nodes=2, RESTARTS="0")
    first.kill(1)
    second = recipe(cluster, tmp_path / "second", "--nodelist=node[1-2]", nodes=2)
    assert first.address()["MASTER_ADDR"] == second.address()["MASTER_ADDR"]
    assert first.steps(0)[-1].members == 1
    assert (second.end(), first.end()) == ("COMPLETED", "FAILED")
    assert (len(second.results()), len(first.results())) == (2, 1)


def test_a_second_job_fills_the_place_of_a_crashed_node_only_if_it_names_the_run(cluster, tmp_path):
    job = recipe(cluster, tmp_path, "--nodelist=node[1-2]", nodes=2, lost_after=10)
    cluster("crash", "node2")
    job.trains([0], 1)
    task = f"--wrap=srun python {TASK} {tmp_path} --nodes 2 --min-replicas 1 --lost-after 10"
    found = job.address() | {"TORCHELASTIC_USE_AGENT_STORE": "True"}

    stranger = Job(
        cluster, tmp_path, "--nodelist=node[3-4]", "--ntasks-per-node=1", task, **found | {"LIGHTNING_GOSSIP_RUN": ""}
    )
    until(stranger.has_ended, look=0.5)
    assert f"belongs to the run '{job.id}', but this process to '{stranger.id}'" in stranger.printed()

    later = Job(cluster, tmp_path, "--nodelist=node3", "--ntasks=1", task, **found, RANK="1", WORLD_SIZE="2")
    later.trains([0, 1], 2)
    assert later.end() == "COMPLETED", later.printed()
    job.end()
    assert job.steps(1)[-1].job == int(later.id)
    assert job.results() == job.results()[:1] * 2


def test_nodes_may_have_different_numbers_of_tasks(cluster, tmp_path):
    task = f"--wrap=srun python {TASK} {tmp_path} --nodes 2 --devices 2 1"
    job = Job(cluster, tmp_path, "--nodes=2", "--ntasks=3", "--ntasks-per-node=2", task)
    job.trains(range(3), 3)
    assert job.end() == "COMPLETED", job.printed()
    assert job.results() == job.results()[:1] * 3


@pytest.mark.parametrize("cluster", [{"OWN_NAME": "127.0.1.1"}], indirect=True, ids=["127.0.1.1"])
def test_nodes_that_find_loopback_for_their_names_train_or_are_told(cluster, tmp_path):
    job = Job(cluster, tmp_path, "--nodes=2", "--ntasks-per-node=1", f"--wrap=srun python {TASK} {tmp_path} --nodes 2")
    job.trains(range(2), 2)
    assert job.end() == "COMPLETED", job.printed()
    job = Job(cluster, tmp_path, RECIPE, "-c", "pass")
    job.end()
    assert "the store listens at 127.0.1.1, which no other node reaches" in job.printed()


def test_scancel_ends_all_without_stack_traces(cluster, tmp_path):
    job = recipe(cluster, tmp_path, nodes=2)
    cluster("on", "head", "scancel", job.id)
    until(job.has_ended, 25, look=0.5)  # not a hang guard: SLURM kills what is left after 30 s
    until(lambda: not cluster.pythons(), look=0.5)
    assert not re.search("Traceback|TCPStore|frame #", job.printed()), job.printed()


def test_the_signal_before_the_end_saves_and_requeues(cluster, tmp_path):
    job = recipe(cluster, tmp_path, nodes=2)
    cluster("on", "head", "scancel", "--signal=USR1", job.id)
    until(lambda: job.field("Restarts") == "1" and job.field("JobState") == "PENDING", look=0.5)
    before = job.steps(0)
    cluster("on", "head", "scontrol", "update", f"JobId={job.id}", "StartTime=now")
    job.trains(range(2), 2)
    assert before[-1].number - 20 < job.steps(0)[len(before)].number <= before[-1].number + 1
    assert job.steps(0)[len(before)].number > 5
    assert job.end() == "COMPLETED", job.printed()
