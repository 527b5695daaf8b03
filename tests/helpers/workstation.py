"""Run scripts as on a workstation with 8 cores, where nothing limits the threads of a rank.

Lightning divides the cores among the ranks. Use two or four ranks: with three threads, some of torch's own kernels
crash. The real number of cores does not matter.
"""

import shutil
import tempfile
from pathlib import Path

from helpers.environments import LEAN
from helpers.launched_programs import Ended, Executed, Forked, assert_nothing_is_left
from helpers.process_list import kill, members
from helpers.waiting import LIMIT

EIGHT_CORES = """\
import os
import torch

os.sched_getaffinity = lambda pid: set(range(8))
torch.set_num_threads(4)
"""
"""Code that precedes a script. Lightning asks for the affinity, and torch would count the real cores."""

WORKSTATION = {name: value for name, value in LEAN.items() if not name.endswith("_NUM_THREADS")}
WORKSTATION["CUDA_VISIBLE_DEVICES"] = ""
WORKSTATION["OMP_WAIT_POLICY"] = "passive"  # threads that spin would starve each other on fewer real cores


def run_on_workstation(folder: Path, script: str, *arguments: str, extras: bool = False, forks: bool = False) -> Ended:
    """Run the text of a script in ``folder``. It starts slower with either option.

    Args:
        extras: whether it may import optional packages.
        forks: whether it forks ranks that need several threads, which they do not get if the script is a fork itself.
    """
    if extras:
        return run_script(folder, EIGHT_CORES + script, arguments, WORKSTATION | {"WITH_EXTRAS": "1"}, Executed)
    return run_script(folder, EIGHT_CORES + script, arguments, WORKSTATION, Executed if forks else Forked)


def run_script(
    folder: Path, script: str, arguments: tuple[str, ...], environment: dict[str, str], start: type[Executed | Forked]
) -> Ended:
    """Run the text of a script in ``folder``, and check that it leaves no process or temporary file."""
    file = folder / "script.py"
    file.write_text(f"import os\nos.chdir({str(folder)!r})\n{script}", encoding="utf-8")
    printed = folder / "printed.txt"
    with tempfile.TemporaryDirectory() as tmp:
        process = start([str(file), *arguments], environment | {"TMPDIR": tmp}, str(printed))
        try:
            code = process.wait(LIMIT)
            for cache in Path(tmp).glob("torchinductor_*"):  # torch creates it for the first optimizer, and keeps it
                shutil.rmtree(cache)
            assert_nothing_is_left(process.pid, folder, Path(tmp), LIMIT, printed.read_text())
        finally:
            kill(members(process.pid))
            process.wait(LIMIT)
    return Ended(folder, code, printed.read_text())
