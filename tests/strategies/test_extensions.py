"""User-defined topologies, mixing rules and codecs on real ranks, through public names only."""

import os
import re
import signal

import numpy as np
import pytest
import torch
from helpers.extensions import SOURCES, DecayingAlpha, Halves, TopK, Torus
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.forked_ranks import run_processes
from helpers.waiting import TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.utils.data import DataLoader

from lightning_gossip import (
    DiLoCo,
    ElasticGossipStrategy,
    Gossip,
    GossipMonitor,
    LocalSGD,
    LocalSGDStrategy,
    MixingRule,
)
from lightning_gossip.rules.topologies import RingPeers, Schedule

SIZE, STEPS = 300, 8


def test_the_examples_are_short_and_import_only_public_names():
    for source in SOURCES:
        assert len(source.splitlines()) < 40
        assert "lightning_gossip." not in source


def updates(step, ranks):
    return np.random.default_rng(step).normal(size=(ranks, SIZE))


def zeros(dtype=torch.float64):
    return torch.nn.ParameterList([torch.zeros(SIZE, dtype=dtype)])


def walk(rank, ranks, kind, dtype=torch.float64, **arguments):
    """Return a replica after steps that add the `updates`."""
    with kind(module := zeros(dtype), **arguments) as replicas:
        for step in range(1, STEPS + 1):
            with replicas.step():
                module[0].data += torch.from_numpy(updates(step, ranks)[rank])
        replicas.wait_for_all()
        return module[0].detach().numpy().copy()


class ByPartner(MixingRule):
    def weights(self, step, rank, partners):
        return [1 / (2 + step + rank + partner) for partner in partners]


@pytest.mark.forks
@pytest.mark.cases("decay on a square", "by partner on a ring")
@pytest.mark.parametrize(
    ("ranks", "arguments", "weight"),
    [
        (4, {"mixing": DecayingAlpha(4)}, lambda step, i, k: 0.05 + 0.45 * 2 ** (-step / 4)),
        (3, {"mixing": ByPartner()}, lambda step, i, k: 1 / (2 + step + i + k)),
        (3, {"mixing": ByPartner(), "wire_dtype": Halves()}, lambda step, i, k: 1 / (2 + step + i + k)),
    ],
    ids=["decay on a square", "by partner on a ring", "with a codec"],
)
def test_gossip_on_a_torus_equals_its_replay(tmp_path, ranks, arguments, weight):
    thetas = np.zeros((ranks, SIZE))
    for step in range(1, STEPS + 1):
        stepped = thetas + updates(step, ranks)
        sent = torch.from_numpy(stepped).half().double().numpy() if "wire_dtype" in arguments else stepped
        thetas = stepped.copy()
        for i in range(ranks):
            for k in [i ^ (1 if step % 2 else 2)] if ranks == 4 else {0, 1, 2} - {i}:
                thetas[i] -= weight(step, i, k) * (sent[i] - sent[k])
    found = run_processes(tmp_path, ranks, lambda rank: walk(rank, ranks, Gossip, peers=Torus(1), **arguments))
    np.testing.assert_allclose(found, thetas, atol=1e-10)


@pytest.mark.forks
@pytest.mark.long
def test_a_decaying_alpha_keeps_the_mean_of_ranks_at_different_steps(tmp_path):
    def body(rank):
        with Gossip(module := zeros(), mixing=DecayingAlpha(20, start=0.1), asynchronous=True) as gossip:
            module[0].data += rank
            while not all(gossip.gather(gossip.stats.exchanges >= 5)):
                for _ in range(5 + 10 * rank):
                    with gossip.step():
                        pass
            return module[0][0].item()

    first, second = run_processes(tmp_path, 2, body)
    assert first > 0.1
    assert first + second == pytest.approx(1, abs=1e-12)


@pytest.mark.forks
@pytest.mark.long
def test_weights_by_partner_leave_out_a_diverged_one(tmp_path):
    def body(rank):
        with Gossip(module := zeros(), mixing=ByPartner(), peers=Torus(1), nonfinite="heal") as gossip:
            module[0].data += (0, np.nan, 1)[rank]
            with gossip.step():
                pass
            return module[0][0].item()

    assert run_processes(tmp_path, 3, body) == pytest.approx([0.2, 0, 0.8])


def top_k(values, k):
    sent = np.zeros_like(values)
    for start in range(0, SIZE, 256):
        largest = start + np.argsort(-np.abs(values[start : start + 256]))[:k]
        sent[largest] = values[largest].astype(np.float32)
    return sent


@pytest.mark.forks
@pytest.mark.cases("diloco")
@pytest.mark.parametrize(
    ("lr", "momentum", "dtype"),
    [(1, 0, torch.float64), (0.7, 0.5, torch.float64), (1, 0, torch.complex128)],
    ids=["local sgd", "diloco", "complex"],
)
def test_top_k_with_error_feedback_equals_its_replay(tmp_path, lr, momentum, dtype):
    thetas, a, velocity = np.zeros((3, SIZE)), np.zeros(SIZE), 0
    for step in range(1, STEPS + 1):
        thetas += updates(step, 3)
        if step % 2 == 0:
            sent = a - thetas if dtype.is_complex else np.array([top_k(a - theta, 9) for theta in thetas])
            velocity = momentum * velocity + sent.mean(0)
            move = -lr * (sent.mean(0) + momentum * velocity)
            a, thetas = a + move, thetas + sent + move
    arguments = {"period": 2, "wire_dtype": TopK(9), "outer_lr": lr, "outer_momentum": momentum, "outer_warmup": 0}
    found = run_processes(tmp_path, 3, lambda rank: walk(rank, 3, DiLoCo, dtype, **arguments))
    np.testing.assert_allclose(found, thetas, atol=1e-10)


@pytest.mark.forks
@pytest.mark.long
def test_a_codec_without_error_feedback_is_reduced_like_the_built_in_one(tmp_path):
    def body(rank):
        return [walk(rank, 3, LocalSGD, torch.float32, period=2, wire_dtype=each) for each in (Halves(), "float16")]

    for custom, built_in in run_processes(tmp_path, 3, body):
        np.testing.assert_array_equal(custom, built_in)


STRATEGIES = {
    "gossip": (ElasticGossipStrategy, {"peers": Torus(4), "mixing": ByPartner(), "wire_dtype": Halves()}),
    "decay": (ElasticGossipStrategy, {"mixing": DecayingAlpha(5)}),
    "top-k": (LocalSGDStrategy, {"wire_dtype": TopK(1)}),
    "top-k, auto": (LocalSGDStrategy, {"wire_dtype": TopK(1), "period": "auto", "delay": 0}),
}


def train(folder, name, module=Linear, own=None, **options):
    """Train on three ranks. With a fixed period, an exchange is in flight at the end of each epoch."""
    kind, arguments = STRATEGIES[name]
    arguments = {"period": 4, "delay": 1, "start_method": "fork", "timeout": TIMEOUT} | arguments
    torch.manual_seed(0)
    return fit(folder, module(), kind(**arguments, **own or {}), devices=3, val=DataLoader(regression(), 16), **options)


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.parametrize("name", ["gossip", "decay", "top-k"])
def test_a_fit_logs_its_metrics_and_resumes_bit_for_bit(tmp_path, name):
    callbacks = [ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1), GossipMonitor()]
    options = {"logger": CSVLogger(tmp_path), "log_every_n_steps": 1, "enable_progress_bar": True}
    options |= {"max_epochs": 3, "callbacks": callbacks, "enable_checkpointing": True}
    whole = train(tmp_path, name, **options)
    assert any("bytes_sent" in file.read_text() for file in tmp_path.rglob("metrics.csv"))
    resumed = train(tmp_path, name, ckpt_path=tmp_path / "epoch=0.ckpt", **options)
    torch.testing.assert_close([rank["state"] for rank in resumed], [whole[0]["state"]] * 3, rtol=0, atol=0)


class KilledOnce(Linear):
    """Rank 1 dies, and training ends once its successor has made two exchanges."""

    def on_train_batch_end(self, *args):
        strategy = self.trainer.strategy
        if strategy.coordinator.incarnation:
            recorded(self)["exchanges"] = strategy.exchange.stats.exchanges
            self.trainer.should_stop |= strategy.exchange.stats.exchanges >= 2
        elif self.global_rank == 1 and strategy.exchange.stats.exchanges:
            os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.forks
@pytest.mark.faults
@pytest.mark.long
@pytest.mark.parametrize("name", ["gossip", "top-k", "top-k, auto"])
def test_a_killed_rank_rejoins(tmp_path, name):
    ranks = train(tmp_path, name, KilledOnce, {"min_replicas": 1, "restarts": 1}, max_epochs=2000)
    assert ranks[1]["exchanges"] >= 2
    torch.testing.assert_close([rank["state"] for rank in ranks], [ranks[0]["state"]] * 3, rtol=0, atol=0)


class Hidden(MixingRule):
    """A topology and a mixing rule whose setting does not show in its `repr`."""

    def __init__(self, setting):
        self._setting = setting

    def choices(self, step, world_size):
        return [1, 0] if step > self._setting else [-1, -1]

    def weights(self, step, rank, partners):
        return [self._setting / 4]


DIFFERENT = {
    "codec": (LocalSGD, "wire_dtype", TopK, r"`wire_dtype` is 'TopK\(k=1\).* on rank 0 but 'TopK\(k=2\)"),
    "rule": (Gossip, "mixing", DecayingAlpha, "`mixing` is .*half_life=1.* on rank 0 but .*half_life=2"),
    "hidden rule": (Gossip, "mixing", Hidden, "`mixing .* is 0.25 on rank 0 but 0.5 on rank 1"),
    "hidden topology": (Gossip, "peers", Hidden, "`peers .* on rank 0 but"),
}


@pytest.mark.forks
@pytest.mark.cases("hidden topology")
@pytest.mark.parametrize(("kind", "argument", "make", "message"), DIFFERENT.values(), ids=DIFFERENT)
def test_ranks_with_different_extensions_raise_at_the_start(tmp_path, kind, argument, make, message):
    def body(rank):
        kind(zeros(), **{argument: make(1 + rank)}).close()

    for error in run_processes(tmp_path, 2, body, expect_errors=True):
        assert re.search(f"The ranks have different settings: {message}", str(error))


@pytest.mark.parametrize("drawn", [[0, 1], [1], [2, 0], [1.0, 0.0]])
def test_a_subclass_of_a_topology_is_validated(drawn):
    class Faulty(RingPeers):
        def draw(self, rng, round_):
            return np.array(drawn)

    with pytest.raises(ValueError, match=r"`peers\.draw` of Faulty must return 2 integers"):
        Schedule(Faulty()).choices(1, 2)


@pytest.mark.parametrize("returned", [0.5, [], [0.5, 0.5], [np.nan], ["half"]])
def test_the_weights_of_a_rule_are_validated(returned):
    class Faulty(MixingRule):
        def weights(self, step, rank, partners):
            return returned

    with pytest.raises(ValueError, match=r"`Faulty\.weights` must return a list with one finite number"):
        ElasticGossipStrategy(mixing=Faulty()).scheme.samples(2)


def test_a_rule_must_be_an_instance_and_excludes_alpha():
    with pytest.raises(ValueError, match="`mixing` must be an instance of `MixingRule`"):
        ElasticGossipStrategy(mixing=ByPartner)
    with pytest.raises(ValueError, match=r"Remove either it or `alpha=0\.1`"):
        ElasticGossipStrategy(alpha=0.1, mixing=ByPartner())
