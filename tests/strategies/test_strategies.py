"""The strategies in real `Trainer.fit` runs: exact updates, exchanges, validation, and errors for invalid input."""

# a Trainer gets its attributes at run time, and what is an attribute of a module torch declares Tensor | Module
# mypy: disable-error-code="attr-defined, union-attr, operator"

import multiprocessing
from datetime import timedelta
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import Linear, Recorder, fit, regression
from helpers.lightning_modules import Gan
from helpers.scaled_optimizers import RisingAdamW
from helpers.waiting import LIMIT, TIMEOUT
from lightning.pytorch.callbacks import BatchSizeFinder
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics import MeanMetric

from lightning_gossip import ElasticGossipStrategy, GossipStrategy, WeightedPeers
from lightning_gossip.strategies import base

pytestmark = pytest.mark.forks


def elastic(**kwargs: Any) -> ElasticGossipStrategy:
    return ElasticGossipStrategy(start_method="fork", timeout=TIMEOUT, **kwargs)


class Pairing:
    """The two ranks of each pair choose each other; all other ranks are idle."""

    def __init__(self, *pairs: tuple[int, int]) -> None:
        self.pairs = pairs

    def choices(self, step: int, world_size: int) -> Any:
        choices = np.full(world_size, -1)
        for a, b in self.pairs:
            choices[[a, b]] = b, a
        return choices


# -- exactness through Lightning ----------------------------------------------------------------------------------


class InOrder(pl.LightningDataModule):
    """Gives each rank every n-th row, in order."""

    def train_dataloader(self) -> Any:
        x, y = regression().tensors
        rank, ranks = self.trainer.global_rank, self.trainer.world_size
        return DataLoader(TensorDataset(x[rank::ranks], y[rank::ranks]), 4)


def replayed(accumulate: int, clip: float | None, epochs: int, overlap: bool | None) -> list[dict[str, Tensor]]:
    """Compute two replicas by hand, on strided shares of the data, with AdamW's factor, and gossip with α = 0.3."""
    pl.seed_everything(3, verbose=False)
    modules = [Linear(), Linear()]
    modules[1].load_state_dict(modules[0].state_dict())
    optimizers = [RisingAdamW(module.parameters(), 0.05, 0.1, scale=2**0.5) for module in modules]
    x, y = regression().tensors
    shares = [(x[rank::2].split(4), y[rank::2].split(4)) for rank in range(2)]
    for _ in range(epochs):
        for first in range(0, 6, accumulate):
            snapshots = [[p.detach().clone() for p in module.parameters()] for module in modules]
            for module, optimizer, (xs, ys) in zip(modules, optimizers, shares, strict=True):
                optimizer.zero_grad()
                for batch in range(first, first + accumulate):
                    (module.training_step((xs[batch], ys[batch]), batch) / accumulate).backward()
                if clip is not None:
                    nn.utils.clip_grad_norm_(module.parameters(), clip)
                optimizer.step()
            if not overlap:
                snapshots = [[p.detach().clone() for p in module.parameters()] for module in modules]
            for own, other, module in ((0, 1, modules[0]), (1, 0, modules[1])):
                for p, s_i, s_k in zip(module.parameters(), snapshots[own], snapshots[other], strict=True):
                    p.data -= 0.3 * (s_i - s_k)
    return [module.state_dict() for module in modules]


@pytest.mark.cases("1-None", "1-0.5")
@pytest.mark.parametrize(
    ("accumulate", "clip", "overlap"),
    [(1, None, None), (1, 0.5, True), (3, None, None), (3, 0.5, True)],
    ids=["1-None", "1-0.5", "3-None", "3-0.5"],
)
def test_a_fit_equals_its_replay(tmp_path: Path, accumulate: int, clip: float | None, overlap: bool | None) -> None:
    pl.seed_everything(3, verbose=False)
    ranks = fit(
        tmp_path,
        Linear(),
        elastic(alpha=0.3, evaluate="replica", overlap=overlap),
        max_epochs=3,
        accumulate_grad_batches=accumulate,
        gradient_clip_val=clip,
        train=InOrder(),
        use_distributed_sampler=False,
    )
    for rank, expected in enumerate(replayed(accumulate, clip, 3, overlap)):
        assert ranks[rank]["step"] == 3 * 6 // accumulate
        for name, value in expected.items():
            torch.testing.assert_close(ranks[rank]["state"][name], value, rtol=0, atol=1e-12)


def test_manual_optimization_counts_one_step_per_batch_and_exchanges_both_networks(tmp_path: Path) -> None:
    ranks = fit(tmp_path, Gan(), elastic(evaluate="replica"), max_epochs=2)
    assert [rank["step"] for rank in ranks] == [12, 12]
    for name in ("generator.weight", "discriminator.weight"):
        first, second = (rank["state"][name] for rank in ranks)
        torch.testing.assert_close(first, second)  # the last step has ended with their average


@pytest.mark.cases("gossip_fork")
@pytest.mark.parametrize("name", ["gossip_fork", "gossip_notebook", "elastic_gossip_fork", "elastic_gossip_notebook"])
def test_registered_names_that_fork_fit_and_test(tmp_path: Path, name: str) -> None:
    """The other names need new processes, see test_launch.py."""
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=4,
        strategy=name,
        max_epochs=40,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    pl.seed_everything(1, verbose=False)
    module = Linear()
    trainer.fit(module, DataLoader(regression(), 4))
    [tested] = trainer.test(module, DataLoader(regression(), 4), verbose=False)
    assert tested["test_loss"] < 2, "of 14 at the start"


# -- no collective in a step; when an exchange is posted and applied ------------------------------------------------


class Observer(Recorder):
    """Counts calls of torch.distributed with their callers, and records the exchange's state at every hook."""

    COLLECTIVES = (
        "all_reduce all_gather all_gather_object all_gather_into_tensor broadcast broadcast_object_list barrier"
        " reduce reduce_scatter gather gather_object scatter monitored_barrier send recv isend irecv all_to_all_single"
    ).split()

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self.events: list[str] = []
        for name in self.COLLECTIVES:
            for module in (dist, dist.distributed_c10d):
                setattr(module, name, self._counting(getattr(module, name), name))

    def _counting(self, function: Any, name: str) -> Any:
        def counting(*args: Any, **kwargs: Any) -> Any:
            self.events.append(name)
            return function(*args, **kwargs)

        return counting

    def look(self, where: str, trainer: Any) -> None:
        exchange = trainer.strategy.exchange
        self.events.append(f"{where}:{'in_flight' if exchange is not None and exchange.in_flight else 'nothing'}")

    def on_fit_end(self, trainer: Any, pl_module: Any) -> None:
        self.seen["events"] = self.events
        super().on_fit_end(trainer, pl_module)


for _hook in (
    "on_train_start on_train_epoch_start on_train_batch_start on_before_optimizer_step on_train_batch_end"
    " on_train_epoch_end on_validation_start on_validation_batch_start on_validation_end on_train_end"
).split():

    def _observe(self: Observer, trainer: Any, *args: Any, _where: str = _hook) -> None:
        self.look(_where, trainer)

    setattr(Observer, _hook, _observe)


class Watched(Linear):
    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        self.trainer.callbacks[-1].look("training_step", self.trainer)
        return super().training_step(batch, batch_idx)


def test_no_collective_in_a_step_and_nothing_in_flight_at_any_hook(tmp_path: Path) -> None:
    val, strategy = DataLoader(regression(), 24), elastic(overlap=True)
    ranks = fit(tmp_path, Watched(), strategy, max_epochs=2, val=val, recorder=Observer(tmp_path), devices=3)
    in_flight = idle = 0
    for rank in ranks:
        events = rank["events"]
        training, collectives = False, set()
        for index, event in enumerate(events):
            if event in Observer.COLLECTIVES:
                collectives.add(event)
                following = next((later for later in events[index:] if later not in Observer.COLLECTIVES), "")
                assert not training or following.startswith("on_validation_start"), f"{event} during training"
            training = (training or event.startswith("on_train_batch_start")) and not event.startswith(
                ("on_validation", "on_train_epoch_end")
            )
            where, _, state = event.partition(":")
            if where.startswith("on_") and where != "on_before_optimizer_step":
                assert state == "nothing", event
        assert "all_to_all_single" in collectives, "the collectives of the consensus were counted"
        in_flight += events.count("training_step:in_flight")
        idle += events.count("training_step:nothing")
    assert (in_flight, idle) == (16, 8), "posted before training_step; of three ranks one is idle in each of 8 rounds"


class SlowRankZero(Linear):
    """Rank 0 stays in its first step until the two others have begun their last."""

    def __init__(self) -> None:
        super().__init__()
        self.barrier = multiprocessing.Barrier(3, timeout=LIMIT)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        if batch_idx == (3 if self.global_rank else 0):
            self.barrier.wait()
            self.trainer.callbacks[-1].seen["met_at"] = self.global_step
        return super().training_step(batch, batch_idx)


def test_a_slow_rank_0_does_not_hold_up_ranks_that_do_not_exchange_with_it(tmp_path: Path) -> None:
    ranks = fit(tmp_path, SlowRankZero(), elastic(peers=Pairing((1, 2))), max_epochs=1, devices=3)
    assert [rank["met_at"] for rank in ranks] == [0, 3, 3]


def test_delayed_exchanges_are_in_flight_between_steps(tmp_path: Path) -> None:
    strategy = elastic(period=4, delay=3)
    ranks = fit(tmp_path, Watched(), strategy, max_epochs=2, recorder=Observer(tmp_path))
    for rank in ranks:
        hooks = [e.partition(":")[2] == "in_flight" for e in rank["events"] if e.startswith("on_train_batch_end")]
        # 12 steps: posted at 4 and 8, applied after 7 and 11; posted at 12, applied at the end of fit
        assert hooks == [False] * 3 + [True] * 3 + [False] + [True] * 3 + [False] + [True]
    torch.testing.assert_close(ranks[0]["state"], ranks[1]["state"], rtol=0, atol=0)


# -- evaluation and the end of fit ---------------------------------------------------------------------------------


class Probe(Linear):
    """BatchNorm statistics, an integer buffer and a buffer with infinities; records the validated state."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(3, dtype=torch.float64)
        self.register_buffer("mask", torch.tensor([0.0, float("-inf")]))
        self.register_buffer("rank_made", torch.zeros(2))
        self.metric = MeanMetric()

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        x, y = batch
        self.rank_made.fill_(self.global_rank + 1)
        return nn.functional.mse_loss(self.layer(self.norm(x)).squeeze(1), y)

    def on_train_epoch_end(self) -> None:
        with self.trainer.strategy.running.consensus.swap.aside():
            self._keep("replica")

    def on_validation_epoch_start(self) -> None:
        self._keep("validated")
        self.metric.reset()
        self.rows = 0

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.rows += len(batch[0])
        self.metric.update(self.global_rank)

    def on_validation_epoch_end(self) -> None:
        seen = self.trainer.callbacks[-1].seen
        seen["rows"], seen["metric"] = self.rows, self.metric.compute().item()

    def _keep(self, name: str) -> None:
        state = {key: value.clone() for key, value in self.state_dict().items()}
        self.trainer.callbacks[-1].seen[name] = state


def train_probe(tmp_path: Path, evaluate: Any) -> list[dict[str, Any]]:
    val = DataLoader(regression(), 8)
    strategy = elastic(evaluate=evaluate, peers=Pairing((0, 1)))
    return fit(tmp_path, Probe(), strategy, devices=3, max_epochs=1, val=val, num_sanity_val_steps=0)


def test_consensus_is_validated_sharded_and_kept(tmp_path: Path) -> None:
    ranks = train_probe(tmp_path, "consensus")
    for rank in ranks:
        assert rank["rows"] == 16, "each rank validates a third of the data"
        for when in ("validated", "state"):
            for name, value in rank[when].items():
                replicas = torch.stack([r["replica"][name] for r in ranks])
                if name == "mask":
                    assert value.tolist() == [0.0, float("-inf")]
                elif value.is_floating_point() and name != "rank_made":
                    torch.testing.assert_close(value, replicas.mean(0), rtol=1e-6, atol=1e-12, msg=name)
                else:
                    assert torch.equal(value, replicas[0]), "other buffers are rank 0's"
        assert rank["metric"] == 1.0, "torchmetrics aggregates over all ranks"
    assert [r["replica"]["rank_made"][0].item() for r in ranks] == [1, 1, 1], (
        "all ranks have rank 0's buffer since the validation"
    )
    assert not torch.equal(ranks[0]["replica"]["layer.weight"], ranks[2]["replica"]["layer.weight"])
    assert not torch.equal(ranks[0]["replica"]["norm.running_mean"], ranks[1]["replica"]["norm.running_mean"])


def test_replicas_are_validated_on_the_full_data_and_kept(tmp_path: Path) -> None:
    ranks = train_probe(tmp_path, "replica")
    for number, rank in enumerate(ranks):
        assert rank["rows"] == 48, "each rank validates all data"
        assert rank["metric"] == number, "each rank has its own metric"
        for name, value in rank["replica"].items():
            assert torch.equal(rank["validated"][name], value), name
            assert torch.equal(rank["state"][name], value), name


class Offset(Linear):
    """Starts with different weights on each rank."""

    def configure_model(self) -> None:
        with torch.no_grad():
            self.layer.bias.fill_(10.0 + self.global_rank)

    def on_train_start(self) -> None:
        self.trainer.callbacks[-1].seen["start"] = self.layer.bias.item()


def test_all_ranks_start_from_rank_zeros_parameters(tmp_path: Path) -> None:
    assert [rank["start"] for rank in fit(tmp_path, Offset(), elastic(), devices=3, max_epochs=1)] == [10.0] * 3


class Frozen(Linear):
    """A frozen layer, a tied one, and a parameter without a gradient."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen = nn.Linear(2, 2).requires_grad_(False)
        self.tied = self.layer
        self.unused = nn.Parameter(torch.zeros(2, dtype=torch.float64))

    def on_train_start(self) -> None:
        with torch.no_grad():  # replicas that differ before the first step
            self.unused.fill_(float(self.global_rank))
            self.frozen.weight.fill_(float(self.global_rank))

    def on_train_batch_end(self, *args: Any) -> None:
        stats = self.trainer.strategy.exchange.stats
        self.trainer.callbacks[-1].seen["bytes"] = stats.bytes_sent / stats.exchanges


def test_frozen_tied_and_unused_parameters(tmp_path: Path) -> None:
    ranks = fit(tmp_path, Frozen(), elastic(evaluate="replica"), max_epochs=1)
    for number, rank in enumerate(ranks):
        assert rank["state"]["frozen.weight"].eq(number).all(), "frozen parameters are not exchanged"
        assert rank["state"]["unused"].eq(0.5).all(), "parameters without a gradient are exchanged"
        assert rank["bytes"] == 64, "tied parameters are sent once: 3 + 1 + 2 numbers of 8 bytes, padded to 64"


class NothingToLearn(Linear):
    def __init__(self) -> None:
        super().__init__()
        self.layer.requires_grad_(False)

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return super().training_step(batch, batch_idx).requires_grad_()

    def configure_optimizers(self) -> None:
        return None


def test_a_model_without_trainable_parameters(tmp_path: Path) -> None:
    assert [rank["step"] for rank in fit(tmp_path, NothingToLearn(), elastic(), max_epochs=1)] == [6, 6]


def test_world_size_1_trains_and_exchanges_nothing(tmp_path: Path) -> None:
    [alone] = fit(tmp_path, Linear(), elastic(), devices=1, max_epochs=2, val=DataLoader(regression(), 8))
    assert alone["step"] == 24
    assert alone["metrics"]["val_loss"] < 14


# -- errors for invalid input --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("strategy", "kwargs", "message"),
    [
        (GossipStrategy, {"variant": "poke"}, r"`variant` must be one of 'pull', 'push'; got 'poke'"),
        (ElasticGossipStrategy, {"alpha": 0}, r"`alpha` must be a number in \(0, 1\], got 0"),
        (ElasticGossipStrategy, {"alpha": 1.1}, "`alpha`"),
        (ElasticGossipStrategy, {"alpha": "0.5"}, "`alpha`"),
        (ElasticGossipStrategy, {"probability": 2}, "`probability`"),
        (GossipStrategy, {"period": -1}, "`period`"),
        (GossipStrategy, {"peers": "all"}, "`peers`"),
        (GossipStrategy, {"delay": 1}, "`delay` must be an integer from 0 to 0 .*got 1"),
        (GossipStrategy, {"period": 8, "delay": 8}, "`delay`"),
        (GossipStrategy, {"wire_dtype": torch.int64}, "`wire_dtype`"),
        (GossipStrategy, {"wire_dtype": "int2"}, "`wire_dtype` must be one of .*'int4', or .*; got 'int2'"),
        (GossipStrategy, {"evaluate": "mean"}, "`evaluate` must be one of 'consensus', 'replica'; got 'mean'"),
        (GossipStrategy, {"seed": 1.5}, "`seed`"),
        # not a hang guard
        (GossipStrategy, {"timeout": 30}, "`timeout` must be a positive datetime.timedelta, got 30"),
        (GossipStrategy, {"timeout": timedelta(0)}, "`timeout`"),
        (GossipStrategy, {"start_method": "thread"}, "`start_method`"),
        (GossipStrategy, {"process_group_backend": "mpi"}, "`process_group_backend`"),
    ],
)
def test_arguments_are_checked_at_construction(strategy: Any, kwargs: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        strategy(**kwargs)


def test_a_typo_is_an_error() -> None:
    with pytest.raises(TypeError, match="aplha"):
        ElasticGossipStrategy(aplha=0.5)  # type: ignore[call-arg]


def test_hyperparameters_hold_every_argument() -> None:
    strategy = GossipStrategy(peers=WeightedPeers(2.0), wire_dtype="bfloat16", period=2)
    assert strategy.scheme.wire_dtype is torch.bfloat16
    assert strategy.hyperparameters == {
        "variant": "pull",
        "probability": 1.0,
        "period": 2,
        "peers": "WeightedPeers(penalty=2.0)",
        "delay": 0,
        "overlap": False,
        "wire_dtype": "bfloat16",
        "seed": 0,
        "evaluate": "consensus",
        "timeout": 300.0,  # not a hang guard
        "shared_memory": True,
        "adaptive_lr_scale": "auto",
        "asynchronous": False,
        "min_replicas": None,
        "restarts": 0,
        "replica_size": 1,
        "replicas_per_node": None,
        "orthogonalize": False,
        "progress_timeout": None,
        "max_gpu_state_mb": None,
        "lost_after": 30.0,
        "nonfinite": "error",
        "load_balancing": False,
        "epoch_ends": "all",
        "process_group_backend": None,
        "start_method": "popen",
    }


@pytest.mark.long
def test_the_batch_size_finder_is_refused(tmp_path: Path) -> None:
    val, message = DataLoader(regression(), 8), "Batch size finder is not supported with distributed"
    with pytest.raises(Exception, match=f"(?s)MisconfigurationException: .*{message}"):
        fit(tmp_path, Linear(), elastic(), max_epochs=1, val=val, callbacks=[BatchSizeFinder()])


@pytest.mark.cases("0.5-False")
@pytest.mark.parametrize(("alpha", "warns"), [(0.9, True), (0.5, False)])
def test_an_unstable_alpha_causes_a_warning(tmp_path: Path, alpha: float, warns: bool, monkeypatch: Any) -> None:
    warned = tmp_path / "warned"
    monkeypatch.setattr(base, "rank_zero_warn", warned.write_text)
    fit(tmp_path, Linear(), elastic(alpha=alpha, peers="uniform"), devices=4, max_epochs=1, limit_train_batches=1)
    assert warned.exists() == warns
    assert not warns or "alpha=0.9 exceeds 0.68, the stability limit" in warned.read_text()


class Star:
    """All ranks choose rank 0, in ten rounds."""

    def __init__(self) -> None:
        self.queries = 0

    def choices(self, step: int, world_size: int) -> list[int]:
        self.queries += 1
        return [[1, *[0] * (world_size - 1)] for _ in range(10)][step - 1]


@pytest.mark.parametrize(("alpha", "queries", "warns"), [(0.5, 11, True), (0.35, 11, False), (0.25, 0, False)])
def test_custom_peers_are_queried_in_advance_only_if_alpha_may_be_unstable(
    alpha: float, queries: int, warns: bool
) -> None:
    star: Any = Star()
    warning = ElasticGossipStrategy(alpha=alpha, peers=star).scheme.warning(step=0, steps=10, world_size=8)
    assert star.queries == queries
    assert bool(warning) == warns
    if warns:
        assert warning.startswith("alpha=0.5 exceeds 0.40, the stability limit of this schedule among 8 ranks")
        assert warning.endswith("Set a smaller `alpha`.")


class Different(Linear):
    """Has another shape, dtype or name on rank 1."""

    def __init__(self, how: str) -> None:
        super().__init__()
        self.how = how

    def configure_model(self) -> None:
        if self.global_rank == 1:
            if self.how == "shape":
                self.layer = nn.Linear(3, 2, dtype=torch.float64)
            elif self.how == "dtype":
                self.layer = nn.Linear(3, 1)
            else:
                self.extra = nn.Linear(1, 1)


@pytest.mark.cases("shape")
@pytest.mark.parametrize(
    ("how", "message"),
    [
        ("shape", r"parameter 'layer.weight' is shape \(1, 3\).*on rank 0 but shape \(2, 3\).*on rank 1"),
        ("dtype", "'layer.weight' is .*float64.* on rank 0 but .*float32.* on rank 1"),
        ("name", "parameter 'extra.weight' is missing on rank 0 but shape .* on rank 1"),
    ],
    ids=["shape", "dtype", "name"],
)
def test_different_models_are_reported_at_the_start(tmp_path: Path, how: str, message: str) -> None:
    with pytest.raises(Exception, match=f"(?s)the ranks have different models: .*{message}"):
        fit(tmp_path, Different(how), elastic(), devices=3, max_epochs=1)


def test_adopt_consensus_raises_an_error_after_the_ranks_have_ended(tmp_path: Path) -> None:
    strategy = elastic(evaluate="replica")
    fit(tmp_path, Linear(), strategy, max_epochs=1)
    with pytest.raises(RuntimeError, match="their processes end with `fit`"):
        strategy.adopt_consensus()


def test_fewer_rows_than_a_batch_for_each_rank(tmp_path: Path) -> None:
    data = TensorDataset(*(t[:4] for t in regression().tensors))
    ranks = fit(tmp_path, Linear(), elastic(), train=DataLoader(data, 4), max_epochs=1)
    assert [rank["step"] for rank in ranks] == [1, 1]


class Counts(Linear):
    """Has its own counter in a buffer, which it changes in validation."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("validations", torch.zeros(()))
        self.register_buffer("nowhere", torch.full((2,), float("nan")))
        self.register_buffer("own", torch.zeros(1))

    def on_train_epoch_start(self) -> None:
        self.own.fill_(self.global_rank)

    def on_validation_epoch_end(self) -> None:
        self.validations += 1  # type: ignore[assignment]

    def on_train_epoch_end(self) -> None:
        self.trainer.callbacks[-1].seen["own"] = self.own.item()


@pytest.mark.long
def test_buffers_that_validation_changes_stay_changed(tmp_path: Path) -> None:
    val = DataLoader(regression(), 8)
    for world_size in (1, 3):
        ranks = fit(
            tmp_path, Counts(), elastic(), devices=world_size, max_epochs=3, val=val, num_sanity_val_steps=0
        )  # fmt: skip
        assert [rank["state"]["validations"].item() for rank in ranks] == [3.0] * world_size
        assert [rank["own"] for rank in ranks] == [0.0] * world_size, (
            "buffers that validation does not change are rank 0's"
        )
