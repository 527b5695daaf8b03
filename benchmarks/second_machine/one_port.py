"""One port: what does a training lose if ``lightning-gossip run`` carries all its connections?

    sudo python -m benchmarks.second_machine.one_port                  # two and four machines, both ways
    sudo python -m benchmarks.second_machine.one_port --machines 2 --ways port

The training is the case "far:plain" of ``samples``. With four machines, the first one relays between the others. Ranks
wait for each other's imports before ``fit``, whose seconds count.
"""

from __future__ import annotations

import itertools
import json
import os
import secrets
import sys
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks import RESULTS
from benchmarks.second_machine.machines import on_machines
from benchmarks.second_machine.samples import FAR, fit
from benchmarks.shared.namespaces import ENVIRONMENT, Network, exiting
from benchmarks.shared.options import at_least, csv_file, listed, make_parser, one_of
from benchmarks.shared.ranks import watch
from benchmarks.shared.rows import append, find, read
from benchmarks.shared.tables import show
from lightning_gossip import LocalSGDStrategy

WAYS = ("open", "port")


def rank(folder: Path, batches: int) -> None:
    """Train under the command, with the arguments that ``on_machines`` gives."""
    (own := folder / os.environ["RANK"]).mkdir()
    while len(list(folder.iterdir())) < int(os.environ["WORLD_SIZE"]):  # `watch` limits this
        time.sleep(0.005)
    options = {"accelerator": "cpu", "devices": 1, "default_root_dir": own}
    options |= {"enable_progress_bar": False, "enable_model_summary": False}
    options["strategy"] = LocalSGDStrategy(period="auto", wire_dtype="int4")
    (own / "result.json").write_text(json.dumps(fit(replace(FAR, batches=batches), options, FAR.step)))


def through_one_port(machines: int, batches: int) -> dict[str, Any]:
    """Return the same values as ``on_machines``, over the same links."""
    with tempfile.TemporaryDirectory() as name, Network(machines) as network:
        network.set_rate(FAR.link.mbit)
        network.delay(1, FAR.link.round_trip_ms / 2)
        join = {"LIGHTNING_GOSSIP_JOIN": f"{secrets.token_hex(16)}@{network.address(0)}:29500"}
        program = ["--ranks", "1", "-m", __spec__.name, "--rank-in", name, "--batches", str(batches)]
        launchers = []
        for k in range(machines):
            command = [sys.executable, "-m", "lightning_gossip", "run", *[f"--machines={machines}"] * (k == 0)]
            launchers.append(network.start(k, command + program, os.environ | ENVIRONMENT | join))
        watch(lambda: [launcher.poll() for launcher in launchers], 3600)
        results = [json.loads(Path(name, str(k), "result.json").read_text()) for k in range(machines)]
    return results[0] | {key: total(r[key] for r in results) for key, total in (("batches", sum), ("seconds", max))}


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--machines", type=listed(at_least(2)), default=[2, 4], help="numbers of machines")
    add("--ways", type=listed(one_of(WAYS)), default=WAYS, help="all ports open, or through one")
    add("--repetitions", type=at_least(1), default=1, help="of every training")
    add("--batches", type=at_least(4), default=FAR.batches, help="of an epoch")
    add("--out", type=csv_file, default=RESULTS / "second_machine_one_port.csv", help="existing rows are kept")
    add("--rank-in", type=Path, metavar="FOLDER", help="be a rank; the benchmark sets this itself")
    args = parser.parse_args()
    if args.rank_in:
        rank(args.rank_in, args.batches)
        return
    train = partial(fit, replace(FAR, batches=args.batches))
    for repetition, machines, way in itertools.product(range(args.repetitions), args.machines, args.ways):
        if not find(read(args.out), key := {"repetition": repetition, "machines": machines, "way": way}):
            with exiting():
                if way == "open":
                    append(args.out, [key | on_machines(train, [FAR.step] * machines, FAR.link)])
                else:
                    append(args.out, [key | through_one_port(machines, args.batches)])
    columns = ("machines", "way", "seconds", "rounds", "start", "steps", "validations", "checkpoints_and_end")
    show("seconds of a training", columns, [[row[column] for column in columns] for row in read(args.out)])


if __name__ == "__main__":
    main()
