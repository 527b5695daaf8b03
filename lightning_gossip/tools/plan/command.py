"""``lightning-gossip plan``: from the options to one of its two answers."""

import argparse
from dataclasses import replace
from pathlib import Path

from lightning_gossip.arguments import NICKNAMES, check_integer, make_folder
from lightning_gossip.tools.extras import without_missing
from lightning_gossip.tools.plan import inputs as plan_inputs
from lightning_gossip.tools.plan import recommend as plan
from lightning_gossip.tools.plan import speedup
from lightning_gossip.tools.plan.predict import Workload


def run_plan(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> int:
    """Print the speedup over one node if the length of the run is given, else the schemes; return the exit status."""
    out = arguments.out
    try:
        workload = _workload(arguments)
        training = _training(arguments, workload)
        if out is not None:
            make_folder("out", out)
    except ValueError as error:
        parser.error(str(error))
    if arguments.measure:
        print(f"measured: {workload.step_ms:.3g} ms per step\n")
    if training is None:
        _compare_schemes(workload, out)
        return 0
    print(speedup.as_text(workload, training))
    if out is not None:
        speedup.write_csv(speedup.speedups(workload, training), out / "plan.csv")
        print(f"\n{out / 'plan.csv'}")
    return 0


def _workload(arguments: argparse.Namespace) -> Workload:
    step_ms = arguments.step_ms or [1.0]
    per_node = check_integer("ranks_per_node", arguments.ranks_per_node, low=1)
    ranks = len(step_ms) * per_node if arguments.ranks is None else arguments.ranks
    if arguments.ranks is None and len(step_ms) == 1:
        raise ValueError("`ranks` is needed. Give it, or a value of `step_ms` for each node.")
    if len(step_ms) > 1 and arguments.straggler != 1:
        raise ValueError(f"`straggler` must be 1 with a `step_ms` for each node, got {arguments.straggler:g}")
    if arguments.checkpoint is None:
        parameters = plan_inputs.parse_parameters(arguments.parameters)
        nbytes = None
    else:
        parameters, nbytes = plan_inputs.read_checkpoint(arguments.checkpoint)
    given = {name: getattr(arguments, name) for name in ("mbit", "latency_ms", "straggler", "cores_per_rank")}
    if arguments.wire_dtype is not None:
        dtype = arguments.wire_dtype.lower().removeprefix("torch.")
        given["wire_dtype"] = NICKNAMES.get(dtype, dtype)
    workload = Workload(parameters, ranks, nbytes=nbytes, step_ms=min(step_ms), ranks_per_node=per_node, **given)
    if len(step_ms) not in (1, workload.nodes):
        raise ValueError(
            f"`step_ms` must have one value, or one for each of {workload.nodes} nodes, got {len(step_ms)}"
        )
    return replace(workload, step_ms=plan_inputs.measure_step(parameters)) if arguments.measure else workload


def _training(arguments: argparse.Namespace, workload: Workload) -> speedup.Training | None:
    names = ("validations", "validation_seconds")
    given = {name: getattr(arguments, name) for name in names if getattr(arguments, name) is not None}
    step_ms = arguments.step_ms or []
    if arguments.steps is None:
        if given or len(step_ms) > 1:
            raise ValueError("`steps` is needed with validations or several step times. Give the length of the run.")
        if workload.wire_dtype == "auto":
            raise ValueError("`steps` is needed with `wire_dtype='auto'`. Give the length of the run, or a dtype.")
        return None
    check_integer("ranks", workload.ranks, low=2, high=speedup.MOST_NODES * workload.ranks_per_node, why="with `steps`")
    if len(step_ms) <= 1:
        step_ms = [workload.step_ms] * (workload.nodes - 1) + [workload.step_ms * workload.straggler]
    return speedup.Training(step_ms, arguments.steps, **given)


def _compare_schemes(workload: Workload, out: Path | None) -> None:
    made = plan.make_plan(workload)
    print(plan.as_text(made))
    if out is None:
        return
    plan.write_csv(made, out / "plan.csv")
    print(f"\n{out / 'plan.csv'}")
    with without_missing("plan", "plan.png is left out"):
        from lightning_gossip.tools.plan.plots import draw

        draw(made, out / "plan.png")
        print(out / "plan.png")
