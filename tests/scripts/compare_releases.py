"""Run the drawn scripts under the last release and under the checkout, and report what differs: `make test-compat`.

The checkout gets each script with the arguments that the changelog's upgrade steps ask for. The comparison fails on
every difference that `intended_differences.py` does not list. Results are kept in `build/compat` for as long as the
package and the scripts stay the same, so a release is observed only once.
"""

import argparse
import hashlib
import io
import json
import math
import os
import runpy
import subprocess
import sys
import zipfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from functools import cache
from pathlib import Path

from intended_differences import INTENDED, comparable, upgraded, varies_between_runs
from script_options import ARGUMENTS, FOUND, draw

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
FOLDER = ROOT / "build" / "compat"
OPTIONS = "tests/scripts/script_options.py"
WORKERS = 4


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout


def tree_of(commit):
    """Return a folder with the package, the changelog and the options of a commit, or of the checkout for None."""
    if commit is None:
        return ROOT
    paths = "lightning_gossip", "CHANGELOG.md", OPTIONS
    with zipfile.ZipFile(io.BytesIO(git("archive", "--format=zip", commit, *paths))) as files:
        files.extractall(tree := FOLDER / git("rev-parse", "--short", commit).decode().strip())
    return tree


def for_release(script, tree):
    """Return the script without the arguments that came after this release."""
    return script.without(*(ARGUMENTS[script.kind].keys() - arguments_of(tree)[script.kind].keys()))


@cache
def arguments_of(tree):
    return runpy.run_path(tree / OPTIONS)["ARGUMENTS"]


@cache
def changelog(tree):
    return (tree / "CHANGELOG.md").read_text(encoding="utf-8")


def for_upgrade(script, old, new):
    """Return a script of the tree ``old`` as its author runs it with the tree ``new``."""
    return upgraded(script, changelog(old), changelog(new))


@cache
def digest(tree):
    sources = [*sorted((tree / "lightning_gossip").rglob("*.py")), HERE / "script_bodies.py", HERE / "script_runner.py"]
    return hashlib.sha256(b"".join(file.read_bytes() for file in [*sources, HERE / "observe_scripts.py"])).hexdigest()


def result_file(tree, script):
    return FOLDER / f"{hashlib.sha256(f'{digest(tree)}{script}'.encode()).hexdigest()}.json"


def observe(tree, scripts):
    """Store what each script does with the package in ``tree``, unless that is known."""
    files = {result_file(tree, script): script for script in scripts}
    jobs = [(asdict(script), str(file)) for file, script in files.items() if not file.exists()]
    print(f"Running {len(jobs)} of {len(files)} scripts with {tree}", flush=True)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, (tree, HERE.parent))), "OMP_NUM_THREADS": "1"}

    def work(part):
        with (FOLDER / "output.txt").open("a") as output:
            command, streams = [sys.executable, HERE / "observe_scripts.py", tree], {"stdout": output, "stderr": output}
            subprocess.run(
                command, input=json.dumps(part), text=True, env=environment, cwd=FOLDER, check=True, **streams
            )

    jobs.sort(key=lambda job: job[0]["kind"])  # so that each worker gets its share of the slow kinds
    workers = min(WORKERS, math.ceil(len(jobs) / 10))  # each one takes as long to start as a few scripts take
    with ThreadPoolExecutor(WORKERS) as pool:
        list(pool.map(work, (jobs[start::workers] for start in range(workers))))


def differences(script, old, new):
    """Return one line for each observation that only one release has, with ``-`` for the old one, else ``+``."""
    old, new = ([comparable(script, line) for line in lines] for lines in (old, new))
    return [*(f"-{line}" for line in old if line not in new), *(f"+{line}" for line in new if line not in old)]


def compare(old, new, named):
    """Print the unlisted differences between two trees, and return the number of scripts that have some."""
    before, after = changelog(old), changelog(new)
    between = [change for change in INTENDED if change.changelog in after and change.changelog not in before]
    same = failed = 0
    for name, script in named.items():
        files = result_file(old, script), result_file(new, for_upgrade(script, old, new))
        observed = [json.loads(file.read_text()) for file in files]
        lines = [line for line in differences(script, *observed) if not varies_between_runs(script, line)]
        same += not lines
        if unlisted := [line for line in lines if not any(change.explains(script, line) for change in between)]:
            failed += 1
            print(f"{name}: {script}", *unlisted, sep="\n    ")
    print(f"{old.name}: {same} scripts are the same, {len(named) - same - failed} differ as listed, {failed} otherwise")
    return failed


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", help="its commit")
    parser.add_argument("--new", help="a commit to test in place of the checkout")
    parser.add_argument("--seeds", type=int, default=100, help="number of scripts")
    parser.add_argument("--only", nargs="+", metavar="SCRIPT", help="seeds, or names in FOUND, in place of all scripts")
    args = parser.parse_args()
    names = args.only or [*FOUND, *map(str, range(args.seeds))]
    if unknown := [name for name in names if name not in FOUND and not name.isdecimal()]:
        parser.error(f"--only takes seeds and the names {list(FOUND)}, got {unknown[0]!r}")
    drawn = dict((name, FOUND[name]) if name in FOUND else (f"seed {name}", draw(int(name))) for name in names)
    old, new = tree_of(args.release), tree_of(args.new)
    named = {name: for_release(script, old) for name, script in drawn.items()}
    observe(new, [for_upgrade(script, old, new) for script in named.values()])
    observe(old, named.values())
    return compare(old, new, named) > 0


if __name__ == "__main__":
    sys.exit(main())
