"""Replicas that FSDP2 shards, compared with replicas whose ranks train with DDP."""

import os
import shutil
import signal
import time
from datetime import timedelta
from functools import partialmethod

import pytest
import torch
from helpers.checkpoint_files import stored
from helpers.forked_fit import fit, regression
from helpers.forked_ranks import run_processes
from helpers.schemes import SCHEMES, strategy_of
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, WeightAveraging
from lightning.pytorch.strategies import ModelParallelStrategy
from sharded_network import Network, Steps, whole_state
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.multiprocessing import ProcessExitedException, ProcessRaisedException
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import DataLoader, TensorDataset

from lightning_gossip import (
    DiLoCoStrategy,
    DownpourStrategy,
    ElasticGossipStrategy,
    Gossip,
)

pytestmark = pytest.mark.forks

SHARDED = [
    "diloco, unrounded",
    "diloco",
    "diloco, fragments",
    "diloco, 16 bits",
    "local sgd, every step",
    "local sgd, delay",
    "elastic",
    "elastic, delay",
    "outer step",
    "pull, period",
]
ROWS = 96
SHARD = "lightning_gossip_shard"


def train(folder, module, scheme="diloco, unrounded", arguments=(), data=None, **trainer):
    # blocks of 4 bits end with a shard, so they are rounded otherwise than without shards
    unrounded = {"wire_dtype": None, "outer_warmup": 0} if SCHEMES[scheme].kind == "DiLoCo" else {}
    strategy = strategy_of(scheme, **{"replica_size": 2} | unrounded | SCHEMES[scheme].arguments | dict(arguments))
    data = data or regression(ROWS)
    trainer = {"devices": 4, "max_epochs": 2, "train": DataLoader(data, 4), "val": DataLoader(data, 12)} | trainer
    saves = any(isinstance(callback, ModelCheckpoint) for callback in trainer.get("callbacks", ()))
    return fit(folder, module, strategy, recorder=Steps(folder), enable_checkpointing=saves, **trainer)


def assert_alike(ours, theirs, atol=1e-12, keys=("steps", "state", "distances")):
    for key in keys:
        torch.testing.assert_close([rank[key] for rank in ours], [rank[key] for rank in theirs], rtol=0, atol=atol)


@pytest.mark.cases("pull, period")
@pytest.mark.parametrize("scheme", SHARDED)
def test_shards_equal_ddp_within_the_replica(tmp_path, scheme):
    apart = {"overlap": True}  # else the two replicas would be equal after the last round
    ranks = train(tmp_path, module := Network(), scheme, apart)
    assert_alike(ranks, train(tmp_path, Network(shards=False), scheme, apart))
    assert len(ranks[0]["steps"]) == 13
    assert ranks[0]["distances"][-1] > 0
    torch.testing.assert_close(module.state_dict(), ranks[3]["state"], rtol=0, atol=0)


@pytest.mark.long
def test_shards_travel_in_parts_in_turn(tmp_path, monkeypatch):
    """Each shard has its own clock, so no replay is common to them. A fault would leave replicas apart."""
    monkeypatch.setattr("lightning_gossip.rules.sync_interval.parts_for", lambda *_: 4)
    monkeypatch.setattr("lightning_gossip.rules.sync_interval.OWN_WORK", float("inf"))
    monkeypatch.setattr("lightning_gossip.rules.sync_interval.seconds_between_rounds", lambda *_: 0)

    class Frozen(Network):
        """Stops learning in the second epoch, in which parts alone must make the replicas equal."""

        def on_train_epoch_start(self):
            self.optimizers().param_groups[0]["lr"] *= self.current_epoch == 0

        def on_train_batch_end(self, *_):
            time.sleep(0.01)

        def on_train_epoch_end(self):
            self.trainer.callbacks[0].seen["record"] = list(self.trainer.strategy.exchange.record)

    ranks = train(tmp_path, Frozen(), "local sgd, auto", data=regression(640), limit_val_batches=0)
    for rank in ranks:
        assert {eighth for entry in rank["record"] for eighth in range(*entry.get("range", [0]))} == set(range(8))
    one, other = (ranks[rank]["steps"] for rank in (0, 2))
    assert any(not torch.equal(one[40][name], other[40][name]) for name in one[40])
    torch.testing.assert_close(one[-1], other[-1], rtol=0, atol=1e-12)
    torch.testing.assert_close(ranks[0]["state"], one[-1], rtol=0, atol=1e-12)


class Wide(Network):
    """Each shard consists of whole blocks of 128 values, so that it is rounded as it is without shards."""

    def layers(self):
        layers = nn.Linear(3, 256), nn.Tanh(), nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 1).requires_grad_(False)
        return nn.Sequential(*layers)


@pytest.mark.long
@pytest.mark.parametrize("wire_dtype", ["int4", "int8"])
@pytest.mark.parametrize("scheme", ["diloco, unrounded", "elastic, delay"])
def test_each_rank_sends_its_share_in_few_bits(tmp_path, scheme, wire_dtype):
    """The consensus model is rounded once between two shards, and twice among the four ranks without shards."""
    arguments = {"wire_dtype": wire_dtype}
    ours, ddp = (train(tmp_path, Wide(shards), scheme, arguments, limit_val_batches=0) for shards in (True, False))
    assert_alike(ours, ddp, 1e-8, ["steps"])
    final, other, start = (state["layer.2.weight"] for state in (ours[0]["state"], ddp[0]["state"], ddp[0]["steps"][0]))
    assert (final - other).norm() <= {"int4": 0.15, "int8": 0.01}[wire_dtype] * (other - start).norm()
    assert [rank["bytes"] for rank in ours] == pytest.approx([ddp[0]["bytes"] / 2] * 4, rel=0.1)


class Adapted(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(3, 5).requires_grad_(False)
        self.down, self.up = nn.Linear(3, 1, bias=False), nn.Linear(1, 5, bias=False)

    def forward(self, x):
        return self.base(x) + self.up(self.down(x))


class LoRA(Network):
    def layers(self):
        self.unsharded = nn.Parameter(torch.ones(3), requires_grad=False)
        return nn.Sequential(Adapted(), nn.Tanh(), nn.Linear(5, 1).requires_grad_(False))


class Tied(Network):
    def layers(self):
        layers = nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 5), nn.Tanh(), nn.Linear(5, 5), nn.Linear(5, 1))
        layers[3].weight = layers[1].weight
        return layers


class Tiny(Network):
    """The second rank holds no element at all."""

    def layers(self):
        return nn.Sequential(nn.Linear(3, 1))


class FromCopies(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})

    def step(self, closure):
        closure()
        for p in self.param_groups[0]["params"]:
            p.data.copy_(self.state[p].setdefault("copy", p.detach().clone()).sub_(p.grad, alpha=0.02))


class Copied(Network):
    def configure_optimizers(self):
        return FromCopies(self.parameters())


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["diloco, unrounded", "elastic"])
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (LoRA, {"accumulate_grad_batches": 2, "gradient_clip_val": 0.1, "max_epochs": 3}),
        (Tied, {"gradient_clip_val": 0.1, "gradient_clip_algorithm": "value"}),
        (Tiny, {}),
        (Copied, {}),
        (Network, {"devices": 6, "arguments": {"replica_size": 3}}),
        (Network, {"devices": 6, "arguments": {"evaluate": "replica"}}),
    ],
)
def test_features_work_as_with_ddp(tmp_path, kind, options, scheme):
    assert_alike(*(train(tmp_path, kind(shards), scheme, **options) for shards in (True, False)), 1e-12)


@pytest.mark.long
@pytest.mark.parametrize("policy", [MixedPrecisionPolicy(), MixedPrecisionPolicy(torch.bfloat16, torch.float32)])
def test_mixed_precision(tmp_path, policy):
    options = {"data": TensorDataset(*(part.float() for part in regression(ROWS).tensors)), "precision": "bf16-mixed"}
    modules = Network(mp_policy=policy).float(), Network(shards=False).float()
    assert_alike(*(train(tmp_path, module, **options) for module in modules), atol=1e-4)


class Uneven:
    """Gives the second replica fewer rows."""

    def __len__(self):
        return 28 if torch.distributed.get_rank() < 2 else 12

    def __iter__(self):
        return iter(range(torch.distributed.get_rank(), ROWS)[: len(self)])


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["diloco, unrounded", "elastic"])
def test_replicas_may_have_different_numbers_of_batches(tmp_path, scheme):
    options = {"train": DataLoader(regression(ROWS), 4, sampler=Uneven()), "use_distributed_sampler": False}
    assert_alike(*(train(tmp_path, Network(shards), scheme, **options) for shards in (True, False)))


class Normalized(Network):
    def layers(self):
        return nn.Sequential(Adapted(), nn.BatchNorm1d(5), nn.Linear(5, 1))


@pytest.mark.long
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
@pytest.mark.parametrize("scheme", ["diloco, unrounded", "elastic, delay", "outer step"])
def test_a_resumed_training_equals_an_unbroken_one(tmp_path, scheme, evaluate, monkeypatch):
    monkeypatch.setattr("lightning_gossip.checkpointing.references.SMALLEST", 8)

    def run(**trainer):
        saved = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
        return train(tmp_path, Normalized(), scheme, {"evaluate": evaluate}, callbacks=[saved], **trainer)

    unbroken, resumed = run(), run(ckpt_path=tmp_path / "epoch=0.ckpt")
    assert_alike(resumed, unbroken, 0, ["state"])
    assert len(resumed[0]["steps"]) == 7
    first, last = (stored(tmp_path / "epoch=0.ckpt", rank) for rank in (0, 3))
    assert last["state_dict"]["layer.0.base.weight"][SHARD] is None, "the base is saved once"
    averages = [state["exp_avg"][SHARD] for state in first["optimizer_states"][0]["state"].values()]
    assert averages == [None] * len(averages), "the first replica's optimizer is in the `.ckpt` only"


class Averaging(WeightAveraging):
    def setup(self, trainer, module, stage):
        """FSDP's modules cannot be copied, so the copy is made first and sharded then."""
        self._average_model = AveragedModel(Network(), avg_fn=lambda average, new, count: (average + new) / 2)
        self._average_model.module._device_mesh = module.device_mesh
        self._average_model.module.configure_model()


@pytest.mark.long
@pytest.mark.parametrize("averaged", [True, False])
def test_weight_averaging_resumes_from_the_checkpoint_alone(tmp_path, averaged):
    """Also from one that was saved without it."""
    saving = [ModelCheckpoint(tmp_path, "last"), *[Averaging()] * averaged]
    train(tmp_path, Network(), callbacks=saving, max_epochs=1, num_sanity_val_steps=0)
    shutil.rmtree(tmp_path / "last.ckpt.replicas")
    saved = torch.load(path := tmp_path / "last.ckpt")
    for rank in train(tmp_path, Network(), callbacks=[Averaging()], ckpt_path=path):
        expected = saved["current_model_state" if averaged else "state_dict"]
        torch.testing.assert_close(rank["steps"][0], expected, rtol=0, atol=0)


@pytest.mark.long
def test_a_folder_of_model_parallel_strategy_resumes(tmp_path, monkeypatch):
    class Parallel(Network):
        def configure_model(self):
            for part in (self.layer[0], self.layer):
                fully_shard(part, mesh=self.device_mesh["data_parallel"])

    class Resumed(Network):
        def on_train_start(self):
            assert [int(state["step"]) for state in self.optimizers().state.values()] == [6] * 6

    def body(rank):
        os.environ.update(LOCAL_RANK=str(rank), MASTER_ADDR="127.0.0.1")
        strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
        trainer = Trainer(
            accelerator="cpu", devices=2, strategy=strategy, max_epochs=1, logger=False, enable_checkpointing=False
        )
        trainer.fit(module := Parallel(), DataLoader(regression(ROWS), 8))
        trainer.save_checkpoint(tmp_path / "folder")
        return whole_state(module)

    [saved, _] = run_processes(tmp_path, 2, body)
    with pytest.raises(Exception, match="pass `weights_only=False`"):
        train(tmp_path, Network(), ckpt_path=tmp_path / "folder")
    monkeypatch.setattr(Trainer, "fit", partialmethod(Trainer.fit, weights_only=False))
    for rank in train(tmp_path, Resumed(), ckpt_path=tmp_path / "folder"):
        torch.testing.assert_close(rank["steps"][0], saved, rtol=0, atol=0)
        assert len(rank["steps"]) > 1


@pytest.mark.long
@pytest.mark.parametrize("kind", [Normalized, Tied])
@pytest.mark.filterwarnings("ignore:Be aware that when using", "ignore:You defined a `validation_step` but")
def test_plain_lightning_loads_the_validated_model(tmp_path, kind):
    ranks = train(tmp_path, kind(), callbacks=[ModelCheckpoint(tmp_path, "last", monitor="val_loss")], max_epochs=1)
    saved = torch.load(path := tmp_path / "last.ckpt", weights_only=True)["state_dict"]
    assert {type(value) for value in saved.values()} == {torch.Tensor}
    if kind is Tied:
        assert saved["layer.1.weight"].data_ptr() == saved["layer.3.weight"].data_ptr()
    plain = Trainer(accelerator="cpu", logger=False, enable_checkpointing=False, max_epochs=2)
    [metrics] = plain.validate(kind(shards=False), data := DataLoader(regression(ROWS), ROWS), ckpt_path=path)
    assert metrics["val_loss"] == pytest.approx(ranks[0]["metrics"]["val_loss"], rel=1e-6)
    plain.fit(kind(shards=False), data, ckpt_path=path)
    assert plain.global_step > 6


@pytest.mark.long
@pytest.mark.parametrize(("before", "after"), [(True, True), (True, False), (False, True)])
def test_another_layout_resumes_from_the_consensus(tmp_path, before, after):
    train(tmp_path, Network(before), callbacks=[ModelCheckpoint(tmp_path, "last")], max_epochs=1)
    size, path = 3 if before == after else 2, tmp_path / "last.ckpt"
    options = {"arguments": {"replica_size": size}, "devices": 2 * size, "ckpt_path": path}
    ranks = train(tmp_path, Network(after), **options)
    for rank in ranks:
        torch.testing.assert_close(rank["steps"][0], torch.load(path)["state_dict"], rtol=0, atol=0)
    if before == after:
        assert_alike(ranks, train(tmp_path, Network(shards=False), **options))


class OnMeta(Network):
    def configure_model(self):
        torch.manual_seed(self.global_rank)
        with torch.device("meta"):
            self.layer = self.layers().double()
        super().configure_model()


@pytest.mark.long
def test_a_model_on_the_meta_device_is_initialized_alike(tmp_path):
    ranks = train(tmp_path, OnMeta())
    torch.testing.assert_close(ranks[0]["steps"][0], ranks[3]["steps"][0], rtol=0, atol=0)
    assert 0.1 < ranks[0]["steps"][0]["layer.0.weight"].std() < 0.6


class Partly(Network):
    def configure_model(self):
        fully_shard(self.layer[0], mesh=self.device_mesh["member"])


class OverAll(Network):
    def configure_model(self):
        fully_shard(self.layer, mesh=self.device_mesh)


class TensorParallel(Network):
    def configure_model(self):
        parallelize_module(self.layer[2], self.device_mesh["member"], ColwiseParallel())


class InALoop(Network):
    def on_fit_start(self):
        Gossip(self.layer, replica_size=2)


@pytest.mark.cases("min_replicas")
@pytest.mark.parametrize(
    ("kind", "make", "arguments", "message"),
    [
        (Partly, DiLoCoStrategy, {"replica_size": 2}, "'layer.2.weight' is trained but not sharded"),
        (OverAll, DiLoCoStrategy, {"replica_size": 2}, "'layer.0.weight' is distributed in an unsupported way"),
        (TensorParallel, DiLoCoStrategy, {"replica_size": 2}, "tensor parallelism"),
        (InALoop, DiLoCoStrategy, {"replica_size": 2}, "Use Lightning's Trainer"),
        (Network, DiLoCoStrategy, {}, "`replica_size` must be 'node' or above 1"),
        (Network, DiLoCoStrategy, {"replica_size": 2, "nonfinite": "heal"}, "`nonfinite` must be 'error'"),
        (Network, DiLoCoStrategy, {"replica_size": 2, "min_replicas": 1}, "`min_replicas` must be None"),
        (Network, DiLoCoStrategy, {"replica_size": 2, "static_graph": True}, "Remove `static_graph`"),
        (Network, ElasticGossipStrategy, {"asynchronous": True}, "`asynchronous=True` cannot train"),
        (Network, DownpourStrategy, {}, "Downpour and"),
    ],
    ids=[
        "partly",
        "over all",
        "tensor parallel",
        "loop",
        "replica_size",
        "heal",
        "min_replicas",
        "static_graph",
        "asynchronous",
        "downpour",
    ],
)
def test_what_cannot_work_is_refused(tmp_path, caplog, kind, make, arguments, message):
    with pytest.raises((ProcessRaisedException, RuntimeError)) as raised:
        fit(tmp_path, kind(), make(start_method="fork", **arguments), devices=4, max_epochs=1)
    assert message in str(raised.value) + caplog.text  # with `min_replicas`, the launcher logs the errors of ranks


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize("fault", ["NaN", "SIGKILL", "SIGSTOP"])
def test_a_fault_in_one_shard_ends_the_run(tmp_path, fault):
    def fail(trainer, module, *args):
        if trainer.global_rank == 3 and trainer.global_step == 3:
            if fault == "NaN":
                module.layer[0].bias.detach().to_local().fill_(torch.nan)
            else:
                os.kill(os.getpid(), getattr(signal, fault))

    callbacks = [LambdaCallback(on_train_batch_start=fail)]
    with pytest.raises(
        (ProcessRaisedException, ProcessExitedException), match="not finite" if fault == "NaN" else None
    ):
        # not a hang guard
        train(tmp_path, Network(), "diloco", {"timeout": timedelta(seconds=10)}, callbacks=callbacks)


class Unfreezes(Network):
    def configure_model(self):
        self.layer[0].requires_grad_(False)
        super().configure_model()

    def on_train_epoch_start(self):
        self.layer[0].requires_grad_(self.current_epoch > 0)


@pytest.mark.long
def test_an_unfrozen_layer_trains_as_with_ddp_within_the_replica(tmp_path):
    ranks = train(tmp_path, Unfreezes(), "local sgd")
    assert_alike(ranks, train(tmp_path, Unfreezes(shards=False), "local sgd"))
    assert not torch.equal(ranks[0]["state"]["layer.0.weight"], ranks[0]["steps"][0]["layer.0.weight"])
