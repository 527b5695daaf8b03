"""Warnings for flags that the selected strategy ignores."""

import argparse
import sys

from lightning.pytorch.utilities.rank_zero import rank_zero_only

GOSSIP = ("gossip", "elastic-gossip")
ROUNDS = ("local-sgd", "diloco")
EXCHANGING = (*GOSSIP, *ROUNDS, "downpour")
DISTRIBUTED = (*EXCHANGING, "all-reduce", "none")

USED_BY = {
    **dict.fromkeys(("devices", "num_nodes", "timeout", "process_group_backend"), DISTRIBUTED),
    **dict.fromkeys(("wire_dtype", "orthogonalize", "adaptive_lr_scale", "min_replicas", "restarts"), EXCHANGING),
    **dict.fromkeys(("period", "delay", "overlap"), GOSSIP + ROUNDS),
    **dict.fromkeys(("probability", "peers", "asynchronous"), GOSSIP),
    **dict.fromkeys(("outer_lr", "outer_momentum", "outer_warmup"), ("elastic-gossip", "diloco", "downpour")),
    **dict.fromkeys(("reduction", "n_push", "n_pull", "shards"), ("downpour",)),
    "alpha": ("elastic-gossip",),
    "variant": ("gossip",),
    "fragments": ROUNDS,
}
"""The strategies that use an option. All strategies use the options that are not listed."""


def given_options(parser: argparse.ArgumentParser) -> set[str]:
    """Return the options of ``USED_BY`` that are on the command line, even if they are given their default value."""
    absent = object()  # argparse sets no default for a name that the namespace has
    args = parser.parse_args(None, argparse.Namespace(**dict.fromkeys(USED_BY, absent)))
    return {name for name in USED_BY if getattr(args, name) is not absent}


@rank_zero_only
def warn_of_ignored_flags(program: str, args: argparse.Namespace, given: set[str]) -> None:
    """Print a line for each of the ``given`` options that ``args.strategy`` ignores."""
    ignored = [name for name, strategies in USED_BY.items() if name in given and args.strategy not in strategies]
    flags = [f"--{name.replace('_', '-')}" for name in ignored]
    if args.strategy == "downpour" and args.wire_dtype == "auto":
        flags.append("--wire-dtype auto")
    for flag in flags:
        print(f"{program}: warning: --strategy {args.strategy} ignores {flag}", file=sys.stderr, flush=True)
