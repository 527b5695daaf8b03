"""Import paths of earlier versions keep their names."""

from __future__ import annotations

import copy
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
from helpers import forked_fit

import lightning_gossip
from lightning_gossip.moved import MOVED

IN_DOCUMENTS = {
    "checkpoint": "AtomicCheckpointIO",
    "checkpoints.files": "AtomicCheckpointIO",
    "control.stop": "RunStopped SeatLost Stop",
    "control.store": "VARIABLE serve_store start_store",
    "exchange.stats": "ExchangeStats NotFinite",
    "membership.stop": "DeclaredLost RunStopped SeatLost Stop",
    "membership.store": "VARIABLE serve_store start_store",
    "monitoring.event_files": "Run find_runs read_run",
    "parameter_server.__main__": "main",
    "parameter_server.shard_links": "ShardLost",
    "rules.outer": "OuterStep",
    "rules.schedule": "SELECTORS Schedule stability_limit",
    "schedule": "SELECTORS",
    "strategies.base": "ReplicaStrategy TIMEOUT",
    "strategies.checkpoint": "AtomicCheckpointIO",
    "strategies.checkpoint_files": "AtomicCheckpointIO",
    "tools.event_files": "Run find_runs read_run",
    "transport.interface": "PartnerLost",
}
"""What the README, the docs, the changelog or an example has ever named."""

OF_PUBLIC_NAMES = {
    "epochs.schedules": "scheduler_steps",
    "exchange.plain": "Gossip",
    "gossip": "Gossip",
    "integration.distribution": "use_lightning",
    "loops.averaging": "DiLoCo LocalSGD",
    "loops.gossip": "Gossip",
    "loops.hugging_face": "ReplicaCallback",
}
"""The ``__module__`` that public names have had. LightningCLI writes it into its saved configurations."""

IN_PICKLES = {
    "checkpoints.saving": "Checkpoints",
    "exchange.diloco": "_ResumableRounds",
    "exchange.schemes": "PairwiseGossip PeriodicAveraging",
    "integration.distribution": "_new",
    "integration.launch.launchers": "ReplicaMultiProcessingLauncher ReplicaSubprocessLauncher",
    "integration.options": "CommonOptions",
    "integration.run_strategy": "Outcome",
    "parameter_server.optimizers": "ServerOptimizer",
    "parameter_server.scheme": "Downpour",
    "rules.mixing": "ElasticMixing PullMixing PushMixing",
    "strategies.checkpoints": "Checkpoints",
    "strategies.fabric": "_NothingToSync",
    "strategies.options": "CommonOptions",
    "strategies.parts": "Outcome",
}
"""What pickled strategies refer to."""

PATHS = [
    (module, name)
    for table in (IN_DOCUMENTS, OF_PUBLIC_NAMES, IN_PICKLES)
    for module, names in table.items()
    for name in names.split()
]


@pytest.mark.parametrize(("module", "name"), PATHS)
def test_earlier_import_paths_work(module: str, name: str) -> None:
    if name == "ReplicaCallback":
        pytest.importorskip("transformers")
    found = getattr(import_module(f"lightning_gossip.{module}"), name)
    assert found is getattr(lightning_gossip, name.replace("SeatLost", "DeclaredLost"), found)


def test_every_moved_module_imports_and_has_no_file() -> None:
    pytest.importorskip("transformers")
    for old in MOVED:
        assert [name for name in vars(import_module(f"lightning_gossip.{old}")) if not name.startswith("_")]
    places = [Path(lightning_gossip.__file__).parent.joinpath(*old.split(".")) for old in MOVED]
    assert [place for place in places if place.with_suffix(".py").exists() or (place / "__init__.py").exists()] == []


def test_a_former_folder_offers_its_modules() -> None:
    """The folder that replaced it has a ``store`` too, which is a package."""
    import_module("lightning_gossip.coordination.store.server")
    assert callable(__import__("lightning_gossip.control", fromlist=["store"]).store.start_store)


@pytest.mark.parametrize("path", ["contro", "control.nothing", "integration.launch.nothing"])
def test_other_paths_do_not_exist(path: str) -> None:
    assert find_spec(f"lightning_gossip.{path}") is None


@pytest.mark.parametrize("name", ["DeclaredLost", "NotFinite", "PartnerLost", "RankTaken", "RunStopped", "ShardLost"])
def test_the_package_exports_the_documented_exceptions(name: str) -> None:
    assert name in lightning_gossip.__all__
    assert issubclass(getattr(lightning_gossip, name), RuntimeError)


@pytest.mark.parametrize("asynchronous", [False, True])
def test_the_former_class_of_both_gossip_schemes_creates_either(asynchronous):
    former = import_module("lightning_gossip.exchange.schemes").PairwiseGossip
    arguments = {"probability": 1, "period": 2, "peers": "ring", "delay": 0, "seed": 0, "asynchronous": asynchronous}
    scheme = former("pull", wire_dtype=None, shared_memory=True, **arguments)
    current = lightning_gossip.GossipStrategy("pull", **arguments).scheme
    assert (type(scheme), scheme.as_json()) == (type(current), current.as_json())


@pytest.mark.forks
@pytest.mark.parametrize("asynchronous", [False, True])
def test_a_subclass_of_the_former_class_keeps_its_overrides(asynchronous, tmp_path):
    class Noting(import_module("lightning_gossip.exchange.schemes").PairwiseGossip):
        def make_exchange(self, replica, membership):
            exchange = super().make_exchange(replica, membership)
            forked_fit.recorded(replica.module)["exchange"] = type(exchange).__name__
            return exchange

    arguments = {"probability": 1, "period": 2, "peers": "ring", "delay": 0, "seed": 0, "asynchronous": asynchronous}
    strategy = lightning_gossip.GossipStrategy("pull", start_method="fork", **arguments)
    own = copy.deepcopy(Noting("pull", wire_dtype=None, shared_memory=True, **arguments))
    assert type(own) is Noting
    assert (own.synchronous, own.orthogonalize_timing()) == (not asynchronous, strategy.scheme.orthogonalize_timing())
    strategy.scheme = own
    ranks = forked_fit.fit(tmp_path, forked_fit.Linear(), strategy, max_epochs=1)
    assert {rank["exchange"] for rank in ranks} == {"AsynchronousExchange" if asynchronous else "PairwiseExchange"}


def test_the_former_class_passes_on_all_that_asynchronous_gossip_overrides():
    former = import_module("lightning_gossip.exchange.schemes").PairwiseGossip
    current = type(lightning_gossip.GossipStrategy(asynchronous=True).scheme)
    assert {name for name, value in vars(current).items() if callable(value)} <= vars(former).keys()
