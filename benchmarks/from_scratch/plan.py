"""The runs of the benchmark, in order of importance."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import chain, product

from benchmarks.from_scratch.simulation import Case
from lightning_gossip.rules.orthogonal import PUSH_INTERVAL, default_gain

SMALL, LARGE = ("gpt-small", "resnet"), ("gpt-3m", "alexnet")
DROP_IN = (*SMALL, "fine-tuning", "embeddings")
SIZES, SEEDS = (2, 4, 8), (0, 1, 2)


def with_rule(case: Case) -> Case:
    """Return the case with the gain of ``orthogonalize=True``."""
    return replace(case, gain=round(default_gain(case.nodes, case.as_method().outer.momentum), 2))


def recommended(case: Case) -> tuple[Case, Case, Case]:
    """Return DDP, and gossip and Downpour with the lines of "Other tasks and more ranks" in ``docs/choose.md``."""
    gossip, downpour = replace(case, method="gossip", period=1), replace(case, method="downpour", period=5)
    if case.task == "fine-tuning":
        gossip, downpour = replace(gossip, lr=2.0), replace(downpour, lr=2.0, period=1)
    elif case.task == "embeddings":
        gossip, downpour = (replace(each, lr=float(case.nodes)) for each in (gossip, downpour))
    else:
        gossip, downpour = with_rule(gossip), with_rule(replace(downpour, interval=PUSH_INTERVAL))
    return replace(case, method="ddp"), gossip, downpour


def comparison(case: Case) -> Iterator[Case]:
    """Yield LocalSGD with the rule at two periods and without it, and DDP at two learning rates."""
    yield from (with_rule(replace(case, period=8)), with_rule(case), case)
    yield from (replace(case, method="ddp"), replace(case, method="ddp", lr=2))


def other_methods(case: Case) -> Iterator[Case]:
    """Yield DiLoCo, gossip and sign compression, each with and without the rule, and Muon."""
    outer = replace(case, method="diloco", period=15, interval=15)
    for other in (outer, replace(case, method="gossip", period=8), replace(case, signs=7)):
        yield from (other, with_rule(other))
    yield replace(case, method="muon")


def single_node(case: Case) -> Iterator[Case]:
    """Yield runs of several lengths, between which the time to a target loss is interpolated."""
    for work in (1, 0.5, 0.25, 0.75, 2):
        alone = replace(case, method="ddp", nodes=1, work=work)
        yield from (alone, with_rule(alone))


def variants(case: Case) -> Iterator[Case]:
    """Yield the rule with one setting changed at a time."""
    default = with_rule(case)
    yield from (replace(default, gain=gain) for gain in (3, 5))
    yield from (replace(default, warmup=300), replace(default, matrices="hidden"))
    yield from (replace(default, period=64), replace(case, period=64))


def planned() -> list[Case]:
    """Return all runs: first those of "Coming from DDP", and last those that tune the baselines' learning rates."""
    cases = [case for task in SMALL + LARGE for case in comparison(Case(task=task))]
    for task, seed in product(SMALL, (1, 2)):
        cases += comparison(Case(task=task, seed=seed))
    for task in SMALL:
        cases += variants(Case(task=task))
    for task in SMALL + LARGE:
        cases += single_node(Case(task=task))
        for nodes, group in product((4, 8, 2), (comparison, other_methods)):
            cases += group(Case(task=task, nodes=nodes))
    baselines = [case for case in cases if case.seed == 0 and (not case.gain or case.nodes == 1)]
    cases += [replace(case, lr=lr) for lr in (2, 0.5, 4) for case in baselines]
    drop_in = [Case(task=task, nodes=nodes, seed=seed) for seed, nodes, task in product(SEEDS, SIZES, DROP_IN)]
    return list(dict.fromkeys([*chain(*map(recommended, drop_in)), *cases]))
