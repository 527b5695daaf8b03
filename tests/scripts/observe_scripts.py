"""A worker of `compare_releases.py`: runs the scripts on its standard input, and writes what a user would observe."""

import functools
import gc
import hashlib
import importlib.metadata
import json
import os
import re
import sys
import tempfile
from pathlib import Path

from helpers import quick_imports  # noqa: F401 - before Lightning
from helpers.ports import free_port
from lightning.fabric.plugins.environments import lightning as lightning_environment
from lightning.fabric.utilities import registry
from script_options import Script
from script_runner import resume, run

import lightning_gossip
from lightning_gossip.trainer.launch import launchers


def normalized(text):
    """Remove what differs between two runs: folders, ids and numbers."""
    return re.sub(r"\d+", "N", re.sub(r"/\S+|\S*emergency-\S+", "PATH", text.partition("\n")[0]))


def file_name(script, file):
    file = re.sub(r"(emergency|last-signal|tfevents)[-.].*|\b[0-9a-f]{16}\b", r"\1", file)
    return file if script.is_deterministic else re.sub(r"\d+", "N", file)


def observations(script, folder):
    if script["interruption"]:
        # Which rank reports a stop first is a race, so only what the stopped run leaves to resume from is compared.
        stopped = run(folder, script)
        yield f"interrupted: {bool(stopped.of('interrupted'))}"
        yield f"emergency checkpoint: {any('emergency' in file for file in stopped.files)}"
        yield f"emergency checkpoint is last: {any('last-emergency' in file for file in stopped.files)}"
    outcome = resume(folder, script)
    yield from (f"error: {normalized(text)}" for text in outcome.errors if not text.startswith("RunStopped"))
    yield from (f"warning: {normalized(text)}" for text in outcome.warnings)
    yield from (f"file: {file_name(script, file)}" for file in outcome.files if "emergency" not in file)
    yield from (f"validation in epoch {each['epoch']}" for each in outcome.of("validated", 0))
    yield from (f"learned: {each['accuracy'] > 0.7}" for each in outcome.of("ended"))
    yield from (f"the others train during a pause: {each['others_continued']}" for each in outcome.of("paused"))
    if script.is_deterministic:
        yield from (f"last step: {each['step']}" for each in outcome.of("ended", 0))
        yield from (f"first step: {each['step']}" for each in outcome.of("started", 0))
        yield from (f"exchanges: {each['count']}" for each in outcome.of("exchanged", 0))
        for each in outcome.of("ended", 0):
            yield f"weights: {hashlib.sha256(repr(each['weights']).encode()).hexdigest()[:8]}, loss {each['loss']:.4f}"


def main():
    assert Path(lightning_gossip.__file__).parents[1] == Path(sys.argv[1]), lightning_gossip.__file__
    # `conftest.py` explains these
    lightning_environment.find_free_network_port = launchers.find_free_network_port = free_port
    os.environ.setdefault("RES_OPTIONS", "attempts:0")
    importlib.metadata.entry_points = registry.entry_points = functools.cache(importlib.metadata.entry_points)
    importlib.metadata.entry_points(group="torch.distributed.backends")
    gc.freeze()
    for fields, file in json.load(sys.stdin):
        with tempfile.TemporaryDirectory() as folder:
            try:
                found = sorted(set(observations(Script(**fields), Path(folder))))
            except AssertionError as error:
                found = [normalized(str(error))]
        Path(file).write_text(json.dumps(found))


if __name__ == "__main__":
    main()
