"""Runs a drawn script on forked ranks, each replica on a node with its own directory, and reads what it has left."""

import faulthandler
import json
import logging
import os
import re
import subprocess
import sys
import warnings
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import torch
from helpers.environments import LEAN
from helpers.forked_ranks import fork
from helpers.own_nodes import run_nodes
from helpers.waiting import LIMIT
from script_bodies import with_loop, with_trainer

TIMING_ADVICE = re.compile(r"waited up to|alone would be faster|Waiting for rank|is a straggler")
"""Warnings about speed, which depend on the node's load."""


@dataclass
class Outcome:
    events: list
    files: list

    def of(self, event, rank=None):
        return [each for each in self.events if each["event"] == event and rank in (None, each["rank"])]

    @property
    def errors(self):
        return sorted({each["text"] for each in self.of("raised")})

    @property
    def warnings(self):
        return sorted({each["text"] for each in self.of("warned") if not TIMING_ADVICE.search(each["text"])})


def run(folder, script, accelerator=None):
    """Run the script, from the last checkpoint in ``folder`` if there is one."""
    (folder / "a").mkdir(parents=True, exist_ok=True)
    (journal := folder / "events.jsonl").write_text("")
    record = partial(_record, journal)

    def body(rank):
        with _recording_problems(record, rank), (folder / f"stack_{rank}.txt").open("w") as stack:
            if script["start_method"]:
                torch.cuda._is_in_bad_fork = lambda: False  # this process stands for one that is no fork
            else:
                faulthandler.dump_traceback_later(0.9 * LIMIT, file=stack, exit=True)
            if script.is_loop:
                with_loop(script, record, *accelerator.get_parallel_devices(1) if accelerator else ())
            else:
                with_trainer(script, record, address, *[accelerator] if accelerator else ())

    with _own_shard(script) as address:
        if script["start_method"]:
            assert fork(lambda rank: os.chdir(folder / "a") or body(rank), 1) != [None], "the script hangs"
        else:
            run_nodes(folder, "".join(node * script.replica_size for node in "abc"[: script.replicas]), body)
    stacks = "".join(file.read_text() for file in sorted(folder.glob("stack_*.txt")))
    assert not stacks, f"a rank hangs:\n{stacks}"
    files = [str(file.relative_to(folder)) for file in folder.glob("?/**/*") if file.is_file()]
    return Outcome([json.loads(line) for line in journal.read_text().splitlines()], sorted(files))


def resume(folder, script, run=run):
    """Continue an interrupted script. A run that has no batch left may fail once, in hooks that need one."""
    outcome = run(folder, script.without("interruption"))
    if script["hooks_need"] and any("No batch was left to train" in text for text in outcome.warnings):
        return run(folder, script.without("interruption"))
    return outcome


def _record(journal, event, rank, **values):
    with journal.open("ab", buffering=0) as file:
        file.write(json.dumps({"event": event, "rank": rank, **values}).encode() + b"\n")


@contextmanager
def _recording_problems(record, rank):
    def show(message, category, filename, *_):
        if "lightning_gossip" in filename or "script_bodies" in filename:
            record("warned", rank, text=str(message))

    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda entry: record("warned", rank, text=entry.getMessage())
    logging.getLogger("lightning_gossip").addHandler(handler)
    warnings.showwarning = show
    try:
        yield
    except BaseException as error:
        record("raised", rank, text=f"{type(error).__name__}: {error}")
        raise


@contextmanager
def _own_shard(script):
    if not script["shard_addresses"]:
        yield None
        return
    command = [sys.executable, "-m", "lightning_gossip.parameter_server"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=LEAN) as server:
        try:
            yield server.stdout.readline().strip()
        finally:
            server.kill()
