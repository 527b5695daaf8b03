"""The command line shared by all examples: options, their checks, and the selected strategy."""

import argparse
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import torch
from lightning.pytorch.strategies import DDPStrategy, Strategy
from numpy.typing import NDArray

from common.data_shards import DATA_SHARDS
from common.devices import add_accelerator_option, choose_accelerator, gpus_to_share, say_once_per_node
from common.ignored_flags import ROUNDS, given_options, warn_of_ignored_flags
from common.run_size import fill_in_sizes, world_size
from lightning_gossip import (
    DiLoCoStrategy,
    DownpourStrategy,
    ElasticGossipStrategy,
    GossipStrategy,
    LocalSGDStrategy,
)
from lightning_gossip.strategies.base import TIMEOUT

STRATEGIES = ("local", "none", "all-reduce", "gossip", "elastic-gossip", "local-sgd", "diloco", "downpour")
NO_REPLICAS = ("local", "all-reduce")
DEFAULT_PERIODS = {"local-sgd": 8, "diloco": 15}


class Nobody:
    """A topology without edges: replicas never exchange."""

    def choices(self, step: int, world_size: int) -> NDArray[np.int64]:
        return np.full(world_size, -1)


def period(text: str) -> int | str:
    """Return the value of ``--period``, for argparse."""
    try:
        return text if text == "auto" else int(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"must be a number of steps or auto, got {text!r}") from None


def make_parser(description: str | None, **defaults: Any) -> argparse.ArgumentParser:
    """Return a parser with the options shared by all examples; ``defaults`` override their default values."""
    parser = argparse.ArgumentParser(
        usage="%(prog)s [options]", description=description, formatter_class=_Formatter, allow_abbrev=False
    )
    add = parser.add_argument  # --help lists these first
    add(
        "--strategy",
        choices=STRATEGIES,
        default="elastic-gossip",
        help="local trains in a single process, all-reduce is DDP, and none trains replicas that never communicate",
    )
    add(
        "--reduction",
        choices=("mean", "sum"),
        default="mean",
        help="downpour: how the server combines the workers' updates. mean works with the learning rate of DDP. sum is"
        " the paper's rule, and needs a lower one",
    )
    add(
        "--devices",
        type=int,
        default=4,
        help="ranks per node. If omitted, it follows the launcher, or --accelerator cuda lowers it to the GPU count",
    )
    add(
        "--period",
        type=period,
        help="sync interval in steps. With auto, local-sgd and diloco adapt it to the bandwidth and the step times."
        " None: 8 for local-sgd, 15 for diloco, and 1 for gossip",
    )
    add("--epochs", type=int, default=20, help="passes over the training data")
    add(
        "--batch-size",
        type=int,
        default=128,
        help="global batch size. The default is rounded to a multiple of the world size",
    )
    add("--lr", type=float, default=0.01, help="learning rate; None: a default for the model and the strategy")
    add("--log-dir", default="logs", help="folder of the TensorBoard event files and checkpoints")
    scheme = parser.add_argument_group("more options of the strategy")
    add = scheme.add_argument
    add(
        "--num-nodes",
        type=int,
        default=1,
        help="number of nodes. If omitted, it follows lightning-gossip run, torchrun or SLURM",
    )
    add(
        "--alpha",
        type=float,
        default=0.5,
        help="elastic-gossip: mixing weight; 0.5 moves both partners to their average",
    )
    add(
        "--variant",
        choices=("pull", "push"),
        default="pull",
        help="gossip: whether a rank pulls its peer's parameters or pushes its own",
    )
    add("--probability", type=float, default=1.0, help="probability that a rank or pair takes part in a round")
    add(
        "--peers",
        choices=("hierarchical", "matching", "uniform", "weighted", "ring", "exponential"),
        default="hierarchical",
        help="gossip topology",
    )
    add(
        "--delay",
        type=int,
        default=0,
        help="steps between sending and applying an update, which overlaps communication with computation",
    )
    add(
        "--overlap",
        action=argparse.BooleanOptionalAction,
        help="synchronous gossip, local-sgd, diloco: send the weights from before a round's step, during that step,"
        " as the thesis does. The default is to step first and then mix, except with --delay or --period auto",
    )
    add(
        "--wire-dtype",
        choices=("float32", "bfloat16", "float16", "int8", "int4", "auto"),
        default="float32",
        help="compression of the updates, except with all-reduce. auto adapts it to the bandwidth, and"
        " needs --period auto. downpour compresses only if this is given, and ignores auto",
    )
    add("--asynchronous", action="store_true", help="gossip asynchronously, so that no rank waits for a straggler")
    add(
        "--outer-lr",
        type=float,
        help="learning rate of the outer step: diloco (default 0.4), elastic-gossip, downpour (default 1: none)",
    )
    add(
        "--outer-momentum",
        type=float,
        help="momentum of the outer step: diloco (default 0.7), elastic-gossip, downpour (default 0)",
    )
    add(
        "--outer-warmup",
        type=int,
        help="steps over which the outer momentum rises from 0: diloco (default 300), elastic-gossip,"
        " downpour (default 0)",
    )
    add(
        "--fragments",
        type=int,
        default=1,
        help="local-sgd, diloco: split the model into this many fragments, which are synchronized in turn",
    )
    add(
        "--orthogonalize",
        type=float,
        nargs="?",
        const=True,
        default=False,
        metavar="GAIN",
        help="synchronous gossip, local-sgd, diloco, downpour with --reduction mean: orthogonalize each replica's"
        " updates, for training from scratch",
    )
    add(
        "--adaptive-lr-scale",
        type=float,
        metavar="FACTOR",
        help="factor on the steps of AdamW; 1 turns it off. None: the square root of the number of replicas",
    )
    add("--n-push", type=int, default=5, help="downpour: steps between pushes to the parameter server")
    add("--n-pull", type=int, default=5, help="downpour: steps between pulls from the parameter server")
    add("--shards", type=int, default=1, help="downpour: number of parameter server processes")
    add(
        "--timeout", type=float, default=TIMEOUT.total_seconds(), help="seconds to wait for a rank that does not answer"
    )
    add(
        "--min-replicas",
        type=int,
        metavar="N",
        help="fault tolerance: keep training while at least N replicas are alive; not for local, all-reduce and none."
        " None: the first failure ends the run",
    )
    add(
        "--restarts",
        type=int,
        default=0,
        metavar="N",
        help="restart each failed rank up to N times; needs --min-replicas",
    )
    add_accelerator_option(scheme)
    add(
        "--process-group-backend",
        choices=("gloo", "nccl"),
        help="torch.distributed backend. None: the strategy's default, or gloo if ranks share a GPU, and with"
        " --accelerator auto on several nodes",
    )
    add = parser.add_argument_group("more options of training").add_argument
    add("--momentum", type=float, default=0.9, help="Nesterov momentum of SGD, or the first beta of AdamW")
    add("--seed", type=int, default=1234, help="seed for the data, initial weights, dropout and topology")
    add = parser.add_argument_group("data").add_argument
    add(
        "--data-shares",
        choices=DATA_SHARDS,
        default="fixed",
        help="how the training set is sharded. fixed: each rank keeps one random shard; reshuffled: new shards in each"
        " epoch (DistributedSampler); whole: each rank uses all samples, in its own order; contiguous: like fixed,"
        " but with adjacent samples; load-balancing: faster ranks take more batches (the default with"
        " --period auto)",
    )
    add(
        "--dirichlet",
        dest="non_iid",
        type=float,
        metavar="ALPHA",
        help="draw each rank's class distribution from Dirichlet(ALPHA), with fixed shards of equal size: 0.1 gives a"
        " rank few classes, and 100 is almost IID",
    )
    add = parser.add_argument_group("results").add_argument
    add(
        "--run-id", default=None, help="name of the run's folder, which must be new without --resume; None: version_<n>"
    )
    add("--log-every", type=int, default=50, help="logging interval in steps, for losses and communication statistics")
    add(
        "--resume",
        action="store_true",
        help="continue the run named by --run-id from its newest checkpoint, if it has one",
    )
    add(
        "--ckpt-path",
        metavar="FILE",
        help="resume from this checkpoint, such as one saved after a node failure. last: the newest one of this script"
        " in --log-dir, or of --run-id",
    )
    add(
        "--summary",
        type=Path,
        metavar="FILE.json",
        help="write the test metrics, training time and traffic to this file",
    )
    parser.set_defaults(shared_gpus=0, **defaults)
    return parser


def add_image_options(
    parser: argparse.ArgumentParser, validation: int, models: tuple[str, ...]
) -> argparse._ArgumentGroup:
    """Add the options of examples on images, and return their group; the first of ``models`` is the default."""
    add = parser.add_argument
    add("--model", choices=models, default=models[0], help="network architecture")
    add(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help="folder with torchvision's files, or with images DIR/train/<class>/* and DIR/test/<class>/*; by default"
        " torchvision downloads the data to ~/.cache/lightning-gossip",
    )
    group = parser.add_argument_group("images")
    add = group.add_argument
    add(
        "--validation",
        type=int,
        default=validation,
        help="number of training images held out for validation, chosen at random",
    )
    add(
        "--validate-on",
        choices=("held-out", "test"),
        default="held-out",
        help="test: hold nothing out, and validate on the test set, like the DistBelief project. The plateau schedule"
        " then depends on the test set, so the reported test accuracy is too optimistic",
    )
    return group


class _Formatter(argparse.ArgumentDefaultsHelpFormatter, argparse.RawDescriptionHelpFormatter):
    """Shows defaults, and prints the description unchanged."""


def parse(
    parser: argparse.ArgumentParser,
    fill_in: Callable[[argparse.Namespace], None] | None = None,
    strategy: Callable[[argparse.Namespace], Strategy | str] | None = None,
    *,
    warn: bool = True,
    share_gpus: bool = False,
) -> argparse.Namespace:
    """Return the parsed options; exit with a message and status 2 if they are inconsistent.

    ``fill_in`` sets missing options that depend on others. ``strategy`` builds ``args.strategy_object``, in place of
    :func:`make_strategy`. A ``ValueError`` from either becomes such a message. With ``warn``, rank 0 prints a warning
    for each given flag that the strategy ignores.

    With ``share_gpus``, more ranks than GPUs share the GPUs. Otherwise they train on the CPU, unless ``--accelerator
    cuda`` is given. Pass ``devices=args.shared_gpus or args.devices`` to the Trainer.
    """
    # These stay None unless they are given, because their defaults depend on other options and on the hardware.
    unset = dict.fromkeys(("data_shares", "devices", "num_nodes", "batch_size", "wire_dtype"))
    args = parser.parse_args(None, argparse.Namespace(**unset))
    if args.period is None:
        args.period = DEFAULT_PERIODS.get(args.strategy, 1)
    if args.wire_dtype is None:
        args.wire_dtype = "float32" if args.strategy == "downpour" else parser.get_default("wire_dtype")
    if args.data_shares is None:
        own_pace = args.period == "auto" and args.strategy in ROUNDS and args.non_iid is None
        args.data_shares = "load-balancing" if own_pace else parser.get_default("data_shares")
    if args.strategy == "local":
        args.devices = args.num_nodes = 1
    fill_in_sizes(args, parser)
    try:
        if fill_in is not None:
            fill_in(args)
        check(args)
        if args.accelerator == "auto" and args.num_nodes > 1:  # only some nodes may have GPUs
            args.process_group_backend = args.process_group_backend or "gloo"
        args.shared_gpus = gpus_to_share(args, by_default=share_gpus)
        args.strategy_object = (strategy or make_strategy)(args)
    except ValueError as error:
        parser.error(str(error))
    if warn:
        warn_of_ignored_flags(parser.prog, args, given_options(parser))
    if args.shared_gpus:
        gpus = "one GPU" if args.shared_gpus == 1 else f"{args.shared_gpus} GPUs"
        say_once_per_node(f"{args.devices} ranks share {gpus}. To train on the CPU, give --accelerator cpu.")
    args.accelerator = choose_accelerator(args.accelerator, args.shared_gpus or args.devices)
    return args


def sums_updates(args: argparse.Namespace) -> bool:
    """Whether a parameter server sums the workers' updates, so that the learning rate of DDP is too high."""
    return args.strategy == "downpour" and args.reduction == "sum"


def downpour_lr(lr: float, n_push: int) -> float:
    """Return a worker's learning rate for Downpour's sum: that of a single process, divided by the steps of a push.

    Raises:
        ValueError: for ``n_push`` below 1.
    """
    if n_push < 1:
        raise ValueError(f"--n-push must be at least 1, got {n_push}")
    return lr / n_push


def sgd_by_strategy(usual: tuple[float, float], downpour: tuple[float, float]) -> Callable[[argparse.Namespace], None]:
    """Return a function that sets ``--lr`` and ``--momentum`` if they are missing; it raises as :func:`downpour_lr`.

    Args:
        usual: both values, unless a parameter server sums the updates.
        downpour: both values if it does, for a single process; see :func:`downpour_lr`.
    """

    def fill_in(args: argparse.Namespace) -> None:
        lr, momentum = (downpour_lr(downpour[0], args.n_push), downpour[1]) if sums_updates(args) else usual
        args.lr = lr if args.lr is None else args.lr
        args.momentum = momentum if args.momentum is None else args.momentum

    return fill_in


def check(args: argparse.Namespace) -> None:
    """Raise ``ValueError`` for options that are out of range or inconsistent."""
    for name in ("devices", "num-nodes", "epochs", "batch-size", "log-every"):
        value = getattr(args, name.replace("-", "_"))
        if value < 1:
            raise ValueError(f"--{name} must be at least 1, got {value}")
    ranks = world_size(args)
    if args.batch_size % ranks:
        raise ValueError(
            "--batch-size is the global batch size and must be a multiple of the world size:"
            f" {args.batch_size} is not divisible by {ranks}"
        )
    for name, value in (("lr", args.lr), ("timeout", args.timeout), ("dirichlet", args.non_iid)):
        if value is not None and not 0 < value < float("inf"):
            raise ValueError(f"--{name} must be a finite number above 0, got {value}")
    if not 0 <= args.momentum < 1:
        raise ValueError(f"--momentum must be at least 0 and below 1, got {args.momentum}")
    if not 0 <= args.seed < 2**32:
        raise ValueError(f"--seed must be from 0 to {2**32 - 1}, got {args.seed}")
    if args.non_iid is not None and args.data_shares != "fixed":
        raise ValueError(f"--dirichlet needs --data-shares fixed, got {args.data_shares}")
    if args.data_shares == "load-balancing" and args.strategy == "all-reduce":
        raise ValueError(f"--data-shares load-balancing does not work with --strategy {args.strategy}")
    if args.min_replicas is not None and args.strategy in ("local", "all-reduce", "none"):
        raise ValueError(
            f"--min-replicas needs replicas that exchange; it does not work with --strategy {args.strategy}"
        )
    if args.restarts and args.min_replicas is None:
        raise ValueError(
            f"--restarts {args.restarts} needs --min-replicas: without it the first lost rank ends the run"
        )
    if args.asynchronous and args.strategy not in ("gossip", "elastic-gossip"):
        raise ValueError(f"--asynchronous needs --strategy gossip or elastic-gossip, got {args.strategy}")
    if args.period == "auto" and args.strategy in ("gossip", "elastic-gossip"):
        raise ValueError(f"--period auto needs --strategy local-sgd or diloco, got {args.strategy}")
    if args.resume and not args.run_id:
        raise ValueError("--resume needs --run-id, the name of the run to continue")
    if args.orthogonalize and (args.strategy in ("local", "all-reduce", "none") or sums_updates(args)):
        raise ValueError(
            "--orthogonalize needs synchronous gossip, local-sgd, diloco, or downpour with --reduction mean;"
            f" got {args.strategy}"
        )
    if args.overlap is False and args.strategy in ("local", "all-reduce", "none", "downpour"):
        raise ValueError(f"--no-overlap needs synchronous gossip, local-sgd or diloco, got {args.strategy}")


def make_strategy(args: argparse.Namespace) -> Strategy | str:
    """Return the value for ``Trainer(strategy=…)``, for the scripts that do not write it out as ``iris.py`` does.

    Raises:
        ValueError: for an argument that the strategy does not allow.
    """
    more = strategy_options(args)
    match args.strategy:
        case "elastic-gossip":
            return ElasticGossipStrategy(alpha=args.alpha, period=args.period, **more)
        case "gossip":
            return GossipStrategy(variant=args.variant, period=args.period, **more)
        case "downpour":
            return DownpourStrategy(reduction=args.reduction, n_push=args.n_push, n_pull=args.n_pull, **more)
        case "local-sgd":
            return LocalSGDStrategy(period=args.period, **more)
        case "diloco":
            return DiLoCoStrategy(period=args.period, **more)
        case "all-reduce":
            return DDPStrategy(**more)
        case "none":
            return ElasticGossipStrategy(peers=Nobody(), adaptive_lr_scale=1, **more)
    return "auto"


def strategy_options(args: argparse.Namespace) -> dict[str, Any]:
    """Return the selected strategy's arguments, except the main ones that :func:`make_strategy` passes by name."""
    options = {"timeout": timedelta(seconds=args.timeout), "process_group_backend": args.process_group_backend}
    if args.shared_gpus and args.strategy == "all-reduce":  # DDP has no `replicas_per_node`
        gpus = [torch.device("cuda", rank % args.shared_gpus) for rank in range(args.devices)]
        options |= {"parallel_devices": gpus, "process_group_backend": "gloo"}
    elif args.shared_gpus:
        options |= {"replicas_per_node": args.devices}
    if args.strategy in NO_REPLICAS:
        return options
    # Each replica is evaluated unchanged, so that TensorBoard shows how the ranks differ.
    options |= {"evaluate": "replica", "load_balancing": args.data_shares == "load-balancing"}
    if args.strategy == "none":
        return options
    options |= {"min_replicas": args.min_replicas, "restarts": args.restarts, "orthogonalize": args.orthogonalize}
    if args.adaptive_lr_scale is not None:
        options |= {"adaptive_lr_scale": args.adaptive_lr_scale}
    uncompressed = ("float32", "auto") if args.strategy == "downpour" else ("float32",)
    options |= {"wire_dtype": None if args.wire_dtype in uncompressed else args.wire_dtype}
    if args.strategy in ("elastic-gossip", "diloco", "downpour"):
        given = {name: getattr(args, name) for name in ("outer_lr", "outer_momentum", "outer_warmup")}
        options |= {name: value for name, value in given.items() if value is not None}
    if args.strategy == "downpour":
        return options | {"shards": args.shards}
    options |= {"delay": args.delay, "overlap": args.overlap}
    if args.strategy in ROUNDS:
        return options | {"fragments": args.fragments}
    return options | {name: getattr(args, name) for name in ("probability", "peers", "seed", "asynchronous")}
