"""The examples warn once for each given flag that the selected strategy ignores, and still run."""

import re
import sys
from importlib import import_module

import pytest
from helpers.fake_images import EXAMPLES
from lightning.pytorch.utilities.rank_zero import rank_zero_only

sys.path.insert(0, str(EXAMPLES))

from common import command_line

VALUES = {
    "--reduction": ("mean", "sum"),
    "--devices": (2, 4),
    "--period": (4, 8),
    "--num-nodes": (1, 2),
    "--alpha": (0.5, 0.25),
    "--variant": ("pull", "push"),
    "--probability": (1.0, 0.5),
    "--peers": ("hierarchical", "ring"),
    "--delay": (0, 1),
    "--wire-dtype": ("float32", "int8"),
    "--outer-lr": (0.5, 0.6),
    "--outer-momentum": (0.5, 0.6),
    "--outer-warmup": (5, 6),
    "--fragments": (1, 2),
    "--adaptive-lr-scale": (1, 2),
    "--n-push": (5, 6),
    "--n-pull": (5, 6),
    "--shards": (1, 2),
    "--timeout": (100, 200),
    "--process-group-backend": ("gloo", "nccl"),
}
"""Two values of each flag that no strategy rejects. Many of the first ones are the defaults."""


@pytest.fixture
def parse(monkeypatch, capsys):
    """Return a function from a command line to its options and the flags that it warns of."""
    monkeypatch.setattr(rank_zero_only, "rank", 0)
    for name in ("LOCAL_RANK", "SLURM_NTASKS", "TORCHELASTIC_RUN_ID"):
        monkeypatch.delenv(name, raising=False)

    def call(options):
        monkeypatch.setattr(sys, "argv", ["example.py", "--accelerator=cpu", *options.split()])
        return command_line.parse(command_line.make_parser(None, period=4)), warned(capsys)

    return call


def warned(capsys):
    return re.findall(r"warning: --strategy [\w-]+ ignores (.*)", capsys.readouterr().err)


def effect(args):
    made = args.strategy_object
    of_ddp = [getattr(made, name, None) for name in ("_timeout", "process_group_backend")]
    without_addresses = re.sub(r"0x\w+", "", str(getattr(made, "hyperparameters", None)))
    return args.devices, args.num_nodes, of_ddp, without_addresses


@pytest.mark.parametrize("strategy", command_line.STRATEGIES)
@pytest.mark.parametrize("flag", VALUES)
def test_a_flag_causes_a_warning_if_and_only_if_its_value_has_no_effect(parse, strategy, flag):
    (one, first), (other, second) = (parse(f"--strategy {strategy} {flag} {value}") for value in VALUES[flag])
    assert first == second == [flag] * (effect(one) == effect(other))


def test_the_cases_have_every_flag_of_a_strategy():
    [group] = (group for group in command_line.make_parser(None)._action_groups if "strategy" in group.title)
    rejected_if_ignored = {"--asynchronous", "--min-replicas", "--orthogonalize", "--overlap", "--restarts"}
    flags = {action.option_strings[0] for action in group._group_actions}
    assert flags - VALUES.keys() == {"--accelerator", *rejected_if_ignored}


@pytest.mark.parametrize(
    ("options", "flags"),
    [
        ("--strategy downpour --period 8 --delay=2 --probability 1 --period 2", "--period --probability --delay"),
        ("--strategy all-reduce --overlap --orthogonalize 0 --restarts 0", "--overlap --orthogonalize --restarts"),
        ("--strategy gossip --overlap --orthogonalize --min-replicas 2 --restarts 1", ""),
        ("--strategy downpour --run-id=--period", ""),
    ],
)
def test_each_ignored_flag_has_one_warning(parse, options, flags):
    assert sorted(parse(options)[1]) == sorted(flags.split())


@pytest.mark.parametrize(
    ("action", "given", "value"),
    [("append", "--own a --own b", ["a", "b"]), ("count", "--own --own", 2), ("extend", "--own a", ["a"])],
)
def test_a_script_may_add_flags_that_build_on_their_earlier_value(parse, monkeypatch, capsys, action, given, value):
    parser = command_line.make_parser(None)
    parser.add_argument("--own", action=action)
    monkeypatch.setattr(
        sys, "argv", ["example.py", *f"--accelerator=cpu --strategy downpour --period 8 {given}".split()]
    )
    assert command_line.parse(parser).own == value
    assert warned(capsys) == ["--period"]


def test_only_rank_0_warns(parse, monkeypatch):
    monkeypatch.setattr(rank_zero_only, "rank", 1)
    assert parse("--strategy downpour --period 8")[1] == []


def test_downpour_does_not_compress_with_wire_dtype_auto(parse):
    args, flags = parse("--strategy downpour --wire-dtype auto")
    assert (args.strategy_object.scheme.wire_dtype, flags) == (None, ["--wire-dtype auto"])


def run_parser_of(name, monkeypatch, options):
    """Call a script's `main` until it has parsed `options`."""

    def stop(*_, **__):
        raise InterruptedError

    monkeypatch.setattr(sys, "argv", [f"{name}.py", *options.split()])
    monkeypatch.setattr("lightning.pytorch.seed_everything", stop)
    monkeypatch.setattr(script := import_module(name), "supervise", stop, raising=False)
    with pytest.raises(InterruptedError):
        script.main()


@pytest.mark.parametrize("name", ["iris", "mnist", "cifar10", "gpt", "finetune", "faults"])
def test_a_script_warns_of_given_flags_and_not_of_its_own_defaults(parse, monkeypatch, capsys, name):
    run_parser_of(name, monkeypatch, "--strategy downpour")
    assert warned(capsys) == []
    run_parser_of(name, monkeypatch, "--strategy downpour --period auto --wire-dtype auto")
    assert warned(capsys) == ["--period", "--wire-dtype auto"]


def test_the_ranks_of_the_faults_demo_do_not_repeat_the_warning(parse, monkeypatch, capsys):
    monkeypatch.setenv("LOCAL_RANK", "0")
    run_parser_of("faults", monkeypatch, "--strategy downpour --period 8")
    assert warned(capsys) == []
