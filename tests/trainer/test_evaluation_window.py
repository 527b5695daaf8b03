"""Callbacks and optimizers that also swap weights around a validation: swaps are undone in reverse order."""

import copy
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import Linear, Recorder, fit, recorded, regression
from lightning.pytorch.callbacks import Callback, ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.trainer import call
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_gossip import DownpourStrategy, ElasticGossipStrategy
from lightning_gossip.strategies.base import ReplicaStrategy

pytestmark = pytest.mark.forks

PAIRS = [
    ("on_validation_start", "on_validation_end"),
    ("on_validation_epoch_start", "on_validation_epoch_end"),
    ("on_validation_start", "on_validation_epoch_end"),
    ("on_validation_epoch_start", "on_validation_end"),
]


def without_exchange() -> ElasticGossipStrategy:
    """Return a strategy without exchanges, so that each replica depends only on its own rank."""
    return ElasticGossipStrategy(period=10**6, start_method="fork")


def loader() -> DataLoader[Any]:
    return DataLoader(regression(), 8)


class Replicas(Linear):
    """Records this rank's parameters after every step, and the parameters of its last validation."""

    def seen(self) -> dict[str, Any]:
        return recorded(self)

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self.seen().setdefault("steps", []).append(weights(self))

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        super().validation_step(batch, batch_idx)
        self.seen()["validated"] = weights(self)


def weights(module: pl.LightningModule) -> Tensor:
    return torch.cat([p.detach().clone().view(-1) for p in module.parameters()])


def put(module: pl.LightningModule, values: Tensor) -> None:
    with torch.no_grad():
        for p, value in zip(module.parameters(), values.split([p.numel() for p in module.parameters()]), strict=True):
            p.copy_(value.view_as(p))


def replace(module: pl.LightningModule, values: Tensor) -> None:
    """Give the parameters new values in new memory."""
    torch.nn.utils.vector_to_parameters(values.clone(), module.parameters())


class Average:
    """A manual exponential average, swapped in and out by a copy, by exchanging the two, or by new memory."""

    def __init__(self, by: str = "copy") -> None:
        self.by = by
        self.put = replace if by == "memory" else put
        self.average: Tensor | None = None
        self.kept: Tensor | None = None

    def update(self, module: pl.LightningModule) -> None:
        present = weights(module)
        self.average = present if self.average is None else 0.9 * self.average + 0.1 * present

    def swap_in(self, module: pl.LightningModule) -> None:
        if self.average is None:
            self.average = weights(module)
        self.kept = weights(module)
        self.put(module, self.average)

    def swap_out(self, module: pl.LightningModule) -> None:
        if self.kept is None:
            return
        if self.by == "exchange":
            self.average = weights(module)
        self.put(module, self.kept)
        self.kept = None


class AverageCallback(Callback):
    def __init__(self, start: str, end: str, by: str = "copy") -> None:
        self.average = Average(by)
        setattr(self, start, lambda trainer, module: self.average.swap_in(module))
        setattr(self, end, lambda trainer, module: self.average.swap_out(module))

    def on_train_batch_end(self, trainer: Any, pl_module: Any, *_: Any) -> None:
        self.average.update(pl_module)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        self.average.swap_out(pl_module)


def train(folder: Path, module: Any, strategy: Any = None, **kwargs: Any) -> list[dict[str, Any]]:
    torch.manual_seed(3)
    return fit(folder, module(), strategy or without_exchange(), max_epochs=3, train=loader(), **kwargs)


def assert_same_steps(with_swaps: list[dict[str, Any]], without: list[dict[str, Any]]) -> None:
    for ours, theirs in zip(with_swaps, without, strict=True):
        torch.testing.assert_close(torch.stack(ours["steps"]), torch.stack(theirs["steps"]), rtol=1e-12, atol=1e-12)


@pytest.mark.cases("on_validation_epoch_start-on_validation_end-copy")
@pytest.mark.parametrize("by", ["copy", "exchange", "memory"])
@pytest.mark.parametrize(("start", "end"), PAIRS)
def test_a_callback_that_swaps_in_an_average_does_not_change_training(
    tmp_path: Path, start: str, end: str, by: str
) -> None:
    callback = AverageCallback(start, end, by)
    without = train(tmp_path, Replicas, val=None)
    ranks = train(tmp_path, Replicas, val=loader(), callbacks=[callback])
    assert_same_steps(ranks, without)
    assert not torch.equal(ranks[0]["steps"][-1], ranks[1]["steps"][-1]), "the test needs replicas that differ"


@pytest.mark.cases("on_validation_epoch_start-on_validation_epoch_end")
@pytest.mark.parametrize(("start", "end"), PAIRS)
def test_a_module_that_swaps_weights_in_its_hooks_trains_as_without(tmp_path: Path, start: str, end: str) -> None:
    class Swaps(Replicas):
        def __init__(self) -> None:
            super().__init__()
            self.average = Average()

        def on_train_batch_end(self, *_: Any) -> None:
            self.average.update(self)

    setattr(Swaps, start, lambda self: self.average.swap_in(self))
    setattr(Swaps, end, lambda self: self.average.swap_out(self))
    assert_same_steps(train(tmp_path, Swaps, val=loader()), train(tmp_path, Replicas, val=None))


class ScheduleFree(torch.optim.SGD):
    """Has two sets of weights, like the optimizers of Defazio et al. 2024; ``eval()`` and ``train()`` interpolate."""

    mode = "train"

    def eval(self) -> None:
        assert self.mode == "train"
        self.mode = "eval"
        self._move(-0.25)

    def train(self) -> None:
        assert self.mode == "eval"
        self.mode = "train"
        self._move(0.2)  # p + w (z − p) is undone by w' = w / (w − 1)

    def _move(self, weight: float) -> None:
        for group in self.param_groups:
            for p in group["params"]:
                anchor = self.state[p].setdefault("anchor", p.detach().clone())
                p.data.lerp_(anchor, weight)


@pytest.mark.cases("on_validation_model_eval-on_validation_model_train")
@pytest.mark.parametrize(("start", "end"), [*PAIRS[:2], ("on_validation_model_eval", "on_validation_model_train")])
def test_validation_does_not_change_training_with_schedule_free_optimizers(
    tmp_path: Path, start: str, end: str
) -> None:
    class Free(Replicas):
        def configure_optimizers(self) -> Any:
            return ScheduleFree(self.parameters(), lr=0.02)

    class Swaps(Free):
        pass

    def at_start(self: Any) -> None:
        if start.endswith("model_eval"):
            pl.LightningModule.on_validation_model_eval(self)
        self.optimizers().optimizer.eval()

    def at_end(self: Any) -> None:
        if end.endswith("model_train"):
            pl.LightningModule.on_validation_model_train(self)
        self.optimizers().optimizer.train()

    setattr(Swaps, start, at_start)
    setattr(Swaps, end, at_end)
    ranks = train(tmp_path, Swaps, val=loader(), num_sanity_val_steps=0)
    without = train(tmp_path, Free, val=None)
    for ours, theirs in zip(ranks, without, strict=True):
        torch.testing.assert_close(ours["steps"][-1], theirs["steps"][-1], rtol=1e-9, atol=1e-9)


@pytest.mark.cases("on_validation_epoch_start-on_validation_epoch_end")
@pytest.mark.parametrize(("start", "end"), PAIRS[:2])
def test_downpour_validates_the_mean_of_averages_and_restores_the_replica(tmp_path: Path, start: str, end: str) -> None:
    class Checks(AverageCallback):
        last: Tensor | None = None

        def on_train_batch_start(self, trainer: Any, pl_module: Any, *_: Any) -> None:
            kept, self.last = self.last, None
            if kept is not None:
                pl_module.seen().setdefault("off", []).append(float((weights(pl_module) - kept).abs().max()))

        def on_train_batch_end(self, trainer: Any, pl_module: Any, *_: Any) -> None:
            super().on_train_batch_end(trainer, pl_module)
            self.last = weights(pl_module)
            pl_module.seen()["average"] = self.average.average

    strategy = DownpourStrategy(n_push=10**6, n_pull=10**6, start_method="fork")
    ranks = train(tmp_path, Replicas, strategy, val=loader(), callbacks=[Checks(start, end)])
    mean = torch.stack([rank["average"] for rank in ranks]).mean(0)
    for rank in ranks:
        assert max(rank["off"]) < 1e-9, "no change between two steps, with or without a validation"
        torch.testing.assert_close(rank["validated"], mean, rtol=1e-12, atol=1e-12)


@pytest.mark.cases("on_validation_start-on_validation_end")
@pytest.mark.parametrize(("start", "end"), PAIRS[:2])
def test_an_average_that_is_swapped_out_before_the_checkpoint_is_not_saved(
    tmp_path: Path, start: str, end: str
) -> None:
    """As under DDP, the file has the trained weights. Their consensus model is built once for each validation."""

    class Counts(Replicas):
        def on_train_end(self) -> None:
            assert isinstance(self.trainer.strategy, ReplicaStrategy)
            self.seen()["built"] = self.trainer.strategy.consensus_built

    checkpoint = ModelCheckpoint(tmp_path / "saved", "last", save_on_train_epoch_end=False, save_last=True)
    callbacks = [AverageCallback(start, end), checkpoint]
    ranks = train(tmp_path, Counts, val=loader(), callbacks=callbacks, enable_checkpointing=True)
    saved = torch.load(tmp_path / "saved" / "last.ckpt", weights_only=True)
    state = torch.cat([value.view(-1) for value in saved["state_dict"].values()])
    for rank in ranks:
        assert torch.equal(state, torch.cat([value.view(-1) for value in rank["state"].values()]))
        assert not torch.equal(state, rank["validated"])
        assert rank["built"] == 1 + 3 + 1, "the sanity check, three validations and the end"


def test_a_checkpoint_saves_the_validated_consensus(tmp_path: Path) -> None:
    checkpoint = ModelCheckpoint(tmp_path / "saved", "last", save_on_train_epoch_end=False)
    ranks = train(tmp_path, Replicas, val=loader(), callbacks=[checkpoint], enable_checkpointing=True)
    state = torch.load(tmp_path / "saved" / "last.ckpt", weights_only=True)["state_dict"]
    for rank in ranks:
        assert torch.equal(torch.cat([value.view(-1) for value in state.values()]), rank["validated"])


def test_validation_hooks_see_the_mean_of_the_replicas_that_batch_hooks_see(tmp_path: Path) -> None:
    class RecordsWeights(Replicas):
        def record(self, hook: str) -> None:
            self.seen()[hook] = weights(self)

    hooks = [f"validation_{when}" for when in ("start", "epoch_start", "epoch_end", "end")]
    for hook in ("train_batch_end", *hooks, "train_epoch_end"):
        setattr(RecordsWeights, f"on_{hook}", lambda self, *_, hook=hook: self.record(hook))
    ranks = train(tmp_path, RecordsWeights, val=loader(), num_sanity_val_steps=0)
    mean = torch.stack([rank["train_batch_end"] for rank in ranks]).mean(0)
    for rank in ranks:
        for hook in (*hooks, "train_epoch_end"):
            torch.testing.assert_close(rank[hook], mean, rtol=1e-12, atol=1e-12)


def test_parameters_set_in_validation_end_hooks_are_kept(tmp_path: Path) -> None:
    """Callbacks that restore the best weights so far rely on this."""
    for hook in ("on_validation_epoch_end", "on_validation_end"):

        class SetsParameters(Callback):
            def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
                if batch_idx == 0:
                    pl_module.seen().setdefault("epochs", []).append(weights(pl_module))

        setattr(
            SetsParameters,
            hook,
            lambda self, trainer, module: put(module, torch.arange(4.0).double() + trainer.global_rank),
        )
        ranks = train(tmp_path, Replicas, val=loader(), callbacks=[SetsParameters()])
        for number, rank in enumerate(ranks):
            assert rank["epochs"][-1].tolist() == [number, number + 1, number + 2, number + 3], hook


@pytest.fixture
def hooks_of_exceptions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make forked ranks call the `on_exception` hooks, as ranks of other launchers do."""
    fit_rank = pl.Trainer._fit_impl

    def fit_calling_hooks(self: Any, *args: Any, **kwargs: Any) -> None:
        try:
            fit_rank(self, *args, **kwargs)
        except BaseException as error:
            call._interrupt(self, error)
            raise

    monkeypatch.setattr(pl.Trainer, "_fit_impl", fit_calling_hooks)


class Fails(Replicas):
    def validation_step(self, batch: Any, batch_idx: int) -> None:
        if self.trainer.global_step:
            raise ValueError("no such batch")


class WritesParameters(Callback):
    """Writes the replica of the last step, and the module's parameters after an exception."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def on_train_batch_end(self, trainer: Any, pl_module: Any, *_: Any) -> None:
        self.replica = weights(pl_module)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        if hasattr(self, "replica"):  # not in the launching process
            torch.save((self.replica, weights(pl_module)), self.folder / f"after_{trainer.global_rank}.pt")


class AtTheEnd(Callback):
    """Calls the hook of ``callback`` after the strategy's, which follows those of all callbacks."""

    def __init__(self, callback: WritesParameters) -> None:
        self.callback = callback

    def on_exception(self, trainer: Any, *args: Any) -> None:
        if trainer.strategy.current_run is not None:  # not in the launching process
            trainer.strategy.current_run.closing.callback(self.callback.on_exception, trainer, *args)


@pytest.mark.cases("None")
@pytest.mark.faults
@pytest.mark.usefixtures("hooks_of_exceptions")
@pytest.mark.parametrize("pair", [None, PAIRS[0], PAIRS[2]])
def test_an_exception_in_validation_restores_the_replica(tmp_path: Path, pair: tuple[str, str] | None) -> None:
    first = WritesParameters(tmp_path)
    swapper = [] if pair is None else [AverageCallback(*pair), AtTheEnd(first)]
    with pytest.raises(Exception, match="no such batch"):
        train(tmp_path, Fails, val=loader(), callbacks=[first, *swapper])
    for rank in range(2):
        replica, after = torch.load(tmp_path / f"after_{rank}.pt")
        assert torch.equal(replica, after)


class InRanks(OnExceptionCheckpoint):
    def on_exception(self, *args: Any) -> None:
        if dist.is_initialized():  # not in the launching process
            super().on_exception(*args)


@pytest.mark.usefixtures("hooks_of_exceptions")
@pytest.mark.faults
def test_a_save_on_an_exception_in_validation_holds_the_replica(tmp_path: Path) -> None:
    checkpoint = InRanks(tmp_path, "failed")
    with pytest.raises(Exception, match="no such batch"):
        train(
            tmp_path, Fails, val=loader(), callbacks=[WritesParameters(tmp_path), checkpoint], enable_checkpointing=True
        )
    replica, _ = torch.load(tmp_path / "after_0.pt")
    state = torch.load(tmp_path / "failed.ckpt", weights_only=True)["state_dict"]
    assert torch.equal(torch.cat([value.view(-1) for value in state.values()]), replica)


@pytest.mark.cases("test-replica", "validate-consensus")
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
@pytest.mark.parametrize("fn", ["validate", "test"])
def test_standalone_evaluation_keeps_the_weights_that_a_callback_sets(tmp_path: Path, fn: str, evaluate: Any) -> None:
    hook = "validation" if fn == "validate" else "test"

    class Finds(Callback):
        before: Tensor
        found: Tensor

        def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
            self.average = torch.arange(4.0, dtype=torch.float64)

        def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
            torch.save((self.before, self.found, weights(pl_module)), tmp_path / f"{trainer.global_rank}.pt")

    def swap_in(self: Any, trainer: Any, module: Any) -> None:
        self.before = weights(module)
        put(module, self.average)

    def swap_out(self: Any, trainer: Any, module: Any) -> None:
        self.found = weights(module)
        put(module, self.before)

    setattr(Finds, f"on_{hook}_start", swap_in)
    setattr(Finds, f"on_{hook}_end", swap_out)
    strategy = ElasticGossipStrategy(start_method="fork", evaluate=evaluate)
    trainer = pl.Trainer(
        accelerator="cpu", devices=2, strategy=strategy, logger=False, enable_progress_bar=False,
        enable_checkpointing=False, enable_model_summary=False, callbacks=[Finds()],
    )  # fmt: skip
    getattr(trainer, fn)(Linear(), loader(), verbose=False)
    for rank in range(2):
        before, found, after = torch.load(tmp_path / f"{rank}.pt")
        assert found.tolist() == [0, 1, 2, 3]
        assert torch.equal(before, after)


def test_a_copied_checkpoint_callback_is_independent_of_the_original(tmp_path: Path) -> None:
    class Copies(Callback):
        def on_train_end(self, trainer: Any, pl_module: Any) -> None:
            checkpoint = trainer.checkpoint_callback
            twin = copy.deepcopy(checkpoint)
            assert twin._monitor_candidates.__self__ is twin
            assert twin.state_dict() == checkpoint.state_dict()

    callbacks = [Copies(), ModelCheckpoint(tmp_path / "saved")]
    train(tmp_path, Replicas, callbacks=callbacks, enable_checkpointing=True, recorder=Recorder(tmp_path))
