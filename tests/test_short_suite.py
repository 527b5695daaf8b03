"""`make test` has real ranks of each kind."""

import pytest
from helpers import short_suite, suites

from lightning_gossip.trainer.registration import STRATEGIES

REQUIRED = [
    *(f"{kind} of {strategy}" for kind in ("replay", "resume") for strategy in STRATEGIES.values()),
    *(f"the {name} example" for name in ("Iris", "MNIST", "CIFAR-10")),
    *("per-rank logs", "a kill", "a rejoin", "a hang", "a signal", "the launcher", "the default start method"),
    *("the mock GPU", "FSDP2", "Hugging Face", "a released checkpoint"),
]


def test_no_kind_is_missing():
    assert sorted(short_suite.KINDS) == sorted(REQUIRED)


@pytest.mark.parametrize("kind", REQUIRED)
def test_the_cases_of_a_kind_exist_and_one_has_real_ranks(kind, pytestconfig):
    named, collected = short_suite.cases_of(kind), pytestconfig.stash[suites.COLLECTED]
    files = {pytestconfig.rootpath / case.partition("::")[0] for case in named}
    assert [file for file in files if not file.exists()] == []
    if files - {item.path for item in collected.values()} or any("::" in given for given in pytestconfig.args):
        pytest.skip("this run has not collected all cases of the kind's files")
    assert [case for case in named if case not in collected] == []
    assert any(suites.has(collected[case], "processes") for case in named)
