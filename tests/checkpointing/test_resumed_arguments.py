"""A resumed run uses its script's arguments, and one line names those that continue it as before."""

import copy
import logging
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit
from helpers.schemes import strategy_of
from helpers.thread_replicas import run_loops
from lightning.pytorch.callbacks import ModelCheckpoint

from lightning_gossip import DiLoCo, ElasticGossipStrategy, Gossip, LocalSGD, WeightedPeers
from lightning_gossip.checkpointing.disk import KEY
from lightning_gossip.exchange.resumed_arguments import how_to_continue

STORED = Path(__file__).parents[1] / "compatibility" / "stored"


def named(messages):
    """Return the arguments that each line names."""
    return [message.split("`")[1] for message in messages if message.startswith("The checkpoint was written")]


@pytest.mark.parametrize(
    ("kind", "before", "after", "expected"),
    [
        (Gossip, {"overlap": True}, {}, ["overlap=True"]),
        (Gossip, {"overlap": False}, {}, []),
        (LocalSGD, {"period": 32, "overlap": True}, {}, ["overlap=True, period=32"]),
        (DiLoCo, {"period": 2, "outer_momentum": 0.9}, {"period": 2}, ["outer_momentum=0.9"]),
    ],
)
def test_a_loop_names_the_arguments_of_its_state_once(kind, before, after, expected, caplog):
    def first(loop):
        loop.train(3)
        return loop.replicas.state_dict()

    states = run_loops(2, first, kind, **before)
    run_loops(2, lambda loop: loop.replicas.load_state_dict(states[loop.rank]), kind, **after)
    assert named(caplog.messages) == expected


@pytest.mark.parametrize("ranks", [2, 3], ids=["replicas", "consensus model"])
@pytest.mark.filterwarnings("ignore:Resuming all ranks from the consensus model")
def test_a_loop_names_the_arguments_of_its_checkpoint_once(ranks, tmp_path, caplog):
    run_loops(2, lambda loop: loop.replicas.save(tmp_path), LocalSGD, period=32)
    run_loops(ranks, lambda loop: loop.replicas.load(tmp_path), LocalSGD)
    assert named(caplog.messages) == ["period=32"]


@pytest.mark.parametrize("kind", [Gossip, LocalSGD])
def test_a_round_in_flight_is_applied_once_in_the_other_order(kind, caplog):
    def first(loop):
        loop.train(4)
        saved = copy.deepcopy((loop.model.state_dict(), loop.replicas.state_dict()))
        assert saved[1]["in_flight"]
        return saved, loop.train(3)

    def resumed(loop):
        loop.model.load_state_dict(saved[loop.rank][0])
        loop.replicas.load_state_dict(saved[loop.rank][1])
        return loop.train(3)

    saved, expected = zip(*run_loops(2, first, kind, period=4, delay=2), strict=True)
    np.testing.assert_array_equal(run_loops(2, resumed, kind, period=4, delay=2, overlap=False), expected)
    assert named(caplog.messages) == ["overlap=True"]


@pytest.mark.parametrize(
    ("nodes", "before", "after", "expected"),
    [
        ("aabb", {}, {}, []),
        ("aabb", {"peers": "matching"}, {}, ["peers='matching'"]),
        ("aabb", {}, {"peers": "matching"}, ["peers='hierarchical'"]),
        ("aabb", {"peers": "matching", "period": 2}, {"period": 2}, []),
        ("aaaa", {"peers": "matching"}, {}, []),
        ("abcd", {}, {"peers": "matching"}, []),
        ("aaaa", {"peers": "ring"}, {}, ["peers='ring'"]),
        ("aabb", {"peers": WeightedPeers(2.0)}, {}, []),
    ],
)
def test_a_topology_is_named_if_it_gives_other_partners(nodes, before, after, expected, caplog):
    states = run_loops(4, lambda loop: loop.replicas.state_dict(), Gossip, nodes, **before)
    run_loops(4, lambda loop: loop.replicas.load_state_dict(states[loop.rank]), Gossip, nodes, **after)
    assert named(caplog.messages) == expected


class Lines(Recorder):
    def setup(self, trainer, module, stage):
        handler = logging.Handler()
        self.seen["lines"] = lines = []
        handler.emit = lambda record: lines.append(record.getMessage())
        logging.getLogger("lightning_gossip").addHandler(handler)


@pytest.mark.forks
@pytest.mark.cases("replicas")
@pytest.mark.parametrize("has_replicas", [True, False], ids=["replicas", "consensus model"])
def test_a_fit_names_the_arguments_of_its_checkpoint_on_one_rank(has_replicas, tmp_path):
    before = strategy_of("elastic", overlap=True, load_balancing=True)
    saves = ModelCheckpoint(tmp_path, "saved")
    fit(tmp_path, Linear(), before, max_epochs=1, callbacks=[saves], enable_checkpointing=True)
    if not has_replicas:
        shutil.rmtree(tmp_path / "saved.ckpt.replicas")
    options = {"max_epochs": 2, "ckpt_path": tmp_path / "saved.ckpt", "recorder": Lines(tmp_path)}
    ranks = fit(tmp_path, Linear(), strategy_of("elastic"), **options)
    assert [named(rank["lines"]) for rank in ranks] == [["overlap=True, load_balancing=True"], []]
    torch.testing.assert_close(ranks[0]["state"], ranks[1]["state"], rtol=0, atol=0)


@pytest.mark.parametrize("version", ["0.11.0", "0.14.0"])
def test_an_argument_that_a_checkpoint_does_not_record_is_not_named(version, tmp_path):
    shutil.unpack_archive(STORED / f"runs_{version}.zip", tmp_path)
    [file] = (tmp_path / "min_replicas").glob("middle.ckpt.replicas/*/rank_0.pt")
    present = {"strategy": "ElasticGossipStrategy", **ElasticGossipStrategy().hyperparameters}
    line = how_to_continue(torch.load(file, weights_only=True)[KEY], present, {})
    assert "peers" not in line
    assert ("period=2" in line) == (version == "0.14.0")
