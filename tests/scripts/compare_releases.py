"""Run the drawn scripts under released commits and under the checkout, and report what differs: `make test-compat`.

It fails on every difference that `intended_differences.py` does not list. Results are kept in `build/compat` for as
long as the package and the scripts stay the same.
"""

import argparse
import hashlib
import io
import json
import os
import subprocess
import sys
import tarfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from functools import cache
from pathlib import Path

from intended_differences import INTENDED, reworded, varies_between_runs
from script_options import ARGUMENTS, FOUND, draw

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
FOLDER = ROOT / "build" / "compat"
WORKERS = 4


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout


def tree_of(commit):
    """Return a folder with the package, the changelog and the interface of a commit, or of the checkout for None."""
    if commit is None:
        return ROOT
    archive = git("archive", commit, "lightning_gossip", "CHANGELOG.md", "tests/compatibility/interface.json")
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(tree := FOLDER / git("rev-parse", "--short", commit).decode().strip(), filter="data")
    return tree


def for_release(script, tree):
    """Return the script without the arguments that came after this release."""
    interface = (tree / "tests" / "compatibility" / "interface.json").read_text()
    return script.without(*(name for name in ARGUMENTS[script.kind] if name not in interface))


@cache
def digest(tree):
    sources = [*sorted((tree / "lightning_gossip").rglob("*.py")), HERE / "script_bodies.py", HERE / "script_runner.py"]
    return hashlib.sha256(b"".join(file.read_bytes() for file in [*sources, HERE / "observe_scripts.py"])).hexdigest()


def observe(tree, scripts):
    """Return what each script does with the package in ``tree``."""
    files = [FOLDER / f"{hashlib.sha256(f'{digest(tree)}{script}'.encode()).hexdigest()}.json" for script in scripts]
    jobs = [(asdict(script), str(file)) for script, file in zip(scripts, files, strict=True) if not file.exists()]
    print(f"Running {len(jobs)} of {len(scripts)} scripts with {tree}", flush=True)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (tree, HERE.parent))), "OMP_NUM_THREADS": "1"}

    def work(part):
        with (FOLDER / "output.txt").open("a") as output:
            command, streams = [sys.executable, HERE / "observe_scripts.py", tree], {"stdout": output, "stderr": output}
            subprocess.run(
                command, input=json.dumps(part), text=True, env=environment, cwd=FOLDER, check=True, **streams
            )

    jobs.sort(key=lambda job: job[0]["kind"])  # so that each worker gets its share of the slow kinds
    with ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(work, filter(None, (jobs[start::WORKERS] for start in range(WORKERS)))))
    return [json.loads(file.read_text()) for file in files]


def differences(old, new):
    """Return one line for each observation that only one release has, with ``-`` for the old one, else ``+``."""
    old, new = ([reworded(line) for line in lines] for lines in (old, new))
    return [*(f"-{line}" for line in old if line not in new), *(f"+{line}" for line in new if line not in old)]


def compare(old, new, named):
    """Print the unlisted differences between two trees, and return the number of scripts that have some."""
    before, after = ((tree / "CHANGELOG.md").read_text(encoding="utf-8") for tree in (old, new))
    between = [change for change in INTENDED if change.changelog in after and change.changelog not in before]
    between = [change for change in between if f"## [{change.since}]" in before]
    scripts, same, failed = [for_release(script, old) for script in named.values()], 0, 0
    for name, script, *observed in zip(named, scripts, observe(old, scripts), observe(new, scripts), strict=True):
        lines = [line for line in differences(*observed) if not varies_between_runs(script, line)]
        same += not lines
        if unlisted := [line for line in lines if not any(change.explains(script, line) for change in between)]:
            failed += 1
            print(f"{name}: {script}", *unlisted, sep="\n    ")
    print(f"{old.name}: {same} scripts are the same, {len(named) - same - failed} differ as listed, {failed} otherwise")
    return failed


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("releases", nargs="+", help="commits")
    parser.add_argument("--new", help="a commit to test in place of the checkout")
    parser.add_argument("--seeds", type=int, default=100, help="number of scripts")
    args = parser.parse_args()
    named = FOUND | {f"seed {seed}": draw(seed) for seed in range(args.seeds)}
    return sum(compare(tree_of(release), tree_of(args.new), named) for release in args.releases) > 0


if __name__ == "__main__":
    sys.exit(main())
