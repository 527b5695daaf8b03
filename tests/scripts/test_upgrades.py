"""`make test-compat` gives the checkout the arguments of the changelog's upgrade steps."""

import pytest
from helpers.doc_pages import ROOT
from intended_differences import upgraded
from script_options import Script

CHANGELOG = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
OF_0_11 = CHANGELOG[CHANGELOG.index("## [0.11.0]") :]


@pytest.mark.parametrize(
    ("kind", "given", "added"),
    [
        ("ElasticGossipStrategy", {}, {"overlap": True}),
        ("Gossip", {"overlap": False}, {}),
        ("LocalSGD", {}, {"overlap": True, "period": 32}),
        ("DiLoCoStrategy", {"period": 2}, {"overlap": True, "outer_lr": 0.7, "outer_momentum": 0.9}),
        ("DownpourStrategy", {}, {"reduction": "sum"}),
    ],
)
def test_a_script_gets_the_earlier_defaults_that_it_leaves_unset(kind, given, added):
    script = Script(kind, given)
    assert upgraded(script, OF_0_11, CHANGELOG) == Script(kind, given | added | {"adaptive_lr_scale": 1})
    assert upgraded(script, CHANGELOG, CHANGELOG) == script
