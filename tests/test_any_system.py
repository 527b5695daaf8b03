"""Whole programs on one node, with nothing that only Linux has.

Other tests cover this on Linux. There these are `long`, and the package takes its ways for macOS.
"""

import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil
import pytest
from helpers.doc_pages import FENCE, ROOT
from helpers.environments import LEAN, WITH_EXTRAS
from helpers.ports import free_port
from helpers.schemes import BY_STEPS, BY_THE_CLOCK
from helpers.suites import ON_LINUX
from helpers.waiting import LIMIT, SOON, until

pytestmark = [pytest.mark.processes, *([pytest.mark.long] if ON_LINUX else [])]

PROGRAM = ROOT / "tests" / "programs" / "every_strategy.py"
VARIABLES = {"WITHOUT_LINUX": "1", "CUDA_VISIBLE_DEVICES": "", "PYTHONUTF8": "0"}


def run(folder, *arguments, environment=LEAN):
    """Return a program's exit code and output, once all processes have ended that have inherited this."""
    command, output = [sys.executable, *map(str, arguments)], {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=folder, env=environment | VARIABLES, errors="replace", **output) as process:
        try:
            printed = process.communicate(timeout=5 * LIMIT)[0]
        except BaseException:
            with suppress(psutil.NoSuchProcess):
                for each in (*psutil.Process(process.pid).children(recursive=True), process):
                    each.kill()
            raise
    return process.returncode, printed


def test_the_program_of_the_readme(tmp_path):
    blocks = (block["body"] for block in FENCE.finditer((ROOT / "README.md").read_text("utf-8")))
    (tmp_path / "train.py").write_text(next(block for block in blocks if "LightningModule" in block), "utf-8")
    code, printed = run(tmp_path, "train.py")
    assert code == 0, printed
    weights = re.findall(r"\d\.\d*", printed.rpartition("tensor(")[2])
    assert list(map(float, weights)) == pytest.approx([1] * 8, abs=0.01)


@pytest.mark.parametrize(
    ("start_method", "schemes"), [("popen", [*BY_STEPS, *BY_THE_CLOCK]), ("spawn", ["diloco"])], ids=["popen", "spawn"]
)
def test_every_strategy_trains_saves_and_resumes(tmp_path, start_method, schemes):
    code, printed = run(tmp_path, PROGRAM, tmp_path, start_method, "resume", *schemes)
    assert code == 0, printed
    assert re.findall(r"begins in epoch (\d)", printed) == ["0", "1"] * len(schemes), printed
    assert "consensus model" not in printed, "each rank has resumed from its own replica"
    for scheme in schemes:
        first, resumed = map(float, re.findall(rf"^{scheme}: loss (\S+)", printed, re.MULTILINE))
        assert resumed < first, scheme


@pytest.mark.faults
@pytest.mark.parametrize(
    ("scheme", "ending"),
    [("elastic", "error"), ("local sgd", "Ctrl-C"), ("asynchronous", "Ctrl-C"), ("downpour", "error")],
)
def test_the_end_of_one_rank_ends_all_long_before_the_timeout(tmp_path, scheme, ending):
    code, printed = run(tmp_path, PROGRAM, tmp_path, "popen", ending, scheme)
    seconds = time.time() - float((tmp_path / "ended_at").read_text())
    print(f"all have ended after {seconds:.1f} s")
    assert code != 0, printed
    assert ("ZeroDivisionError: of rank 1" if ending == "error" else "KeyboardInterrupt") in printed
    assert "killing it" not in printed
    assert seconds < SOON, printed
    until(lambda: not any(psutil.pid_exists(int(file.read_text())) for file in tmp_path.glob("pid_*")))


@pytest.mark.long
@pytest.mark.parametrize(
    "commands",
    [
        ["iris.py --devices 2 --strategy elastic-gossip --epochs 3"],
        ["fabric_loop.py --devices 2 --epochs 1", "fabric_loop.py --devices 2 --epochs 2 --resume"],
        ["faults.py"],
    ],
    ids=lambda commands: commands[0].partition(".")[0],
)
def test_an_example(tmp_path, commands):
    for program, *arguments in map(str.split, commands):
        code, printed = run(tmp_path, ROOT / "examples" / program, *arguments, environment=WITH_EXTRAS)
        assert code == 0, printed
        assert "accuracy" in printed


@pytest.mark.long
def test_the_examples_that_read_files(tmp_path):
    pytest.importorskip("torchvision")
    from helpers.fake_images import idx_files, image_folders

    idx_files(tmp_path / "digits")
    image_folders(tmp_path / "images", size=32)
    environment = WITH_EXTRAS | {"XDG_CACHE_HOME": str(tmp_path)}
    for command, epochs in [
        ("mnist.py --data-dir digits --validation 10", 1),
        ("cifar10.py --data-dir images --validation 10", 1),
        ("cifar10.py --data-dir images --validation 10 --resume", 2),
        ("gpt.py --text-bytes 32768 --strategy diloco", 1),
    ]:
        program, *arguments = f"{command} --epochs {epochs} --devices 2 --batch-size 10 --period 2 --run-id a".split()
        code, printed = run(tmp_path, ROOT / "examples" / program, *arguments, environment=environment)
        assert code == 0, printed
        assert set(re.findall(r"epoch (\d+)/", printed)) == {str(epochs)}, printed


@pytest.mark.long
def test_the_plain_loop_without_torchrun(tmp_path):
    group = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}

    def train(rank):
        return run(tmp_path, ROOT / "examples" / "plain_loop.py", environment=LEAN | group | {"RANK": rank})

    with ThreadPoolExecutor() as pool:
        codes, printed = zip(*pool.map(train, "01"), strict=True)
    assert codes == (0, 0), printed
    assert "consensus model: accuracy 0.9" in printed[0]


@pytest.mark.long
def test_the_plain_loop_with_a_store_of_its_own(tmp_path):
    port = free_port()
    member = [ROOT / "examples" / "plain_members.py", "--ranks", 2, "--steps", 40, "--store", f"127.0.0.1:{port}"]
    commands = [[*member, "--rank", 0], [*member, "--rank", 1], ["-m", "lightning_gossip", "store", "--port", port]]
    with ThreadPoolExecutor() as pool:
        codes, printed = zip(*pool.map(lambda command: run(tmp_path, *command), commands), strict=True)
    assert codes == (0, 0, 0), printed
    assert "the consensus model's accuracy is 0.9" in printed[0]


@pytest.mark.skipif(ON_LINUX, reason="the example runs on Linux")
def test_the_example_with_namespaces_is_refused_by_name(tmp_path):
    code, printed = run(tmp_path, ROOT / "examples" / "slow_links.py", environment=WITH_EXTRAS)
    assert code != 0
    assert "network namespaces need Linux. On Windows use WSL" in printed
    assert "Traceback" not in printed
