"""The consensus model of layers that change weights by themselves: on `eval()`, in a forward pass, or on one rank.

The gradients do not depend on the weights, so without an outer step the mean of the replicas is the model of DDP.
"""

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import fit, recorded, regression
from helpers.forked_ranks import run_processes
from helpers.schemes import BY_STEPS, strategy_of
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCo, Gossip, LocalSGD

pytestmark = pytest.mark.forks

LOOPS = [Gossip, LocalSGD, DiLoCo]


def ones(trained=True):
    return nn.Parameter(torch.ones(3, dtype=torch.float64), trained)


def loss(layer, rank):
    return sum(p[..., rank].sum() for name, p in layer.named_parameters() if name in ("a", "b", "weight"))


class Trains(pl.LightningModule):
    def __init__(self, layer, lr):
        super().__init__()
        self.layer, self.lr = layer, lr

    def training_step(self, batch, batch_idx):
        return loss(self.layer, self.global_rank)

    def on_train_batch_end(self, *_):
        if hasattr(self.layer, "maintain"):
            self.layer.maintain(self.global_rank)

    def validation_step(self, batch, batch_idx):
        recorded(self)["validated"] = self.layer().clone()

    def on_validation_model_train(self):
        self.train()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr)


def train(folder, layer, scheme, validates=True, **options):
    """Return the records of both ranks; a scheme of None is DDP."""
    strategy = "ddp_fork_find_unused_parameters_true"
    if scheme is not None:
        strategy = strategy_of(scheme, load_balancing=False)
    module = Trains(layer, 0.0625 if scheme == "downpour" else 0.125)  # the server adds up
    val = DataLoader(regression(2), 1) if validates else None
    return fit(folder, module, strategy, val=val, **{"max_epochs": 2, "num_sanity_val_steps": 0, **options})


def steps(replicas, layer, rank):
    optimizer = torch.optim.SGD(layer.parameters(), 0.125)
    for _ in range(3):
        with replicas.step():
            optimizer.zero_grad()
            loss(layer, rank).backward()
            optimizer.step()
        if hasattr(layer, "maintain"):
            layer.maintain(rank)


# -- on eval() --------------------------------------------------------------------------------------------------------


class Caches(nn.Module):
    def __init__(self):
        super().__init__()
        self.base, self.a, self.b = ones(False), ones(), ones()

    def train(self, mode=True):
        self.merged = None if mode else (self.base + self.a * self.b).detach()
        return super().train(mode)

    def forward(self):
        return self.merged


class Merges(Caches):
    def train(self, mode=True):
        if mode != self.training:
            self.base.data += (-1 if mode else 1) * (self.a * self.b).detach()
        return nn.Module.train(self, mode)

    def forward(self):
        return self.base.detach()


class Swaps(Caches):
    """Is evaluated with other weights, which differ between ranks."""

    def train(self, mode=True):
        if mode != self.training:
            self.a.data += (-1 if mode else 1) * (1 + torch.distributed.get_rank())
        return nn.Module.train(self, mode)


@pytest.mark.cases("elastic, period-Caches")
@pytest.mark.parametrize("layer", [Caches, Merges])
@pytest.mark.parametrize("scheme", BY_STEPS)
def test_what_eval_computes_comes_from_the_consensus_model(tmp_path, scheme, layer):
    saves = ModelCheckpoint(tmp_path, "last", save_on_train_epoch_end=False)
    ranks = train(tmp_path, layer(), scheme, callbacks=[saves], enable_checkpointing=True)
    saved = torch.load(tmp_path / "last.ckpt")["state_dict"]
    expected = 1 + saved["layer.a"] * saved["layer.b"]
    torch.testing.assert_close(saved["layer.base"], expected if layer is Merges else ones(False))
    for rank in ranks:
        torch.testing.assert_close(rank["validated"], expected)
        torch.testing.assert_close(rank["state"]["layer.base"], ones(False))
    if BY_STEPS[scheme] is not None:
        torch.testing.assert_close(expected, train(tmp_path, layer(), None)[0]["validated"])


@pytest.mark.cases("LocalSGD")
@pytest.mark.parametrize("kind", LOOPS)
def test_a_loop_may_call_eval_before_the_consensus_or_within_it(tmp_path, kind):
    mean = torch.tensor([0.8125, 0.8125, 1], dtype=torch.float64)

    def body(rank):
        for layer, before in (Caches(), True), (Merges(), True), (Merges(), False), (Swaps(), True):
            with kind(layer, period=100) as replicas:
                steps(replicas, layer, rank)
                own = {name: value.clone() for name, value in layer.state_dict().items()}
                layer.train(not before)
                with replicas.consensus():
                    if not before:
                        layer.eval()
                    seen, expected = (layer.a, mean + 1.5) if isinstance(layer, Swaps) else (layer(), 1 + mean**2)
                    torch.testing.assert_close(seen, expected)
                torch.testing.assert_close(layer.train().state_dict(), own)

    run_processes(tmp_path, 2, body)


# -- in a forward pass ------------------------------------------------------------------------------------------------


class Renorms(nn.Embedding):
    def __init__(self):
        super().__init__(2, 3, max_norm=0.5, _weight=torch.ones(2, 3, dtype=torch.float64))

    def forward(self):
        return super().forward(torch.tensor([0]))


class Clamps(Caches):
    def forward(self):
        return self.a.data.clamp_(max=0.5)


@pytest.mark.cases("push, period-Renorms")
@pytest.mark.parametrize("layer", [Renorms, Clamps])
@pytest.mark.parametrize("scheme", BY_STEPS)
def test_a_validation_leaves_no_trace_in_training(tmp_path, scheme, layer):
    without = train(tmp_path, layer(), None if BY_STEPS[scheme] else scheme, validates=False)
    torch.testing.assert_close(train(tmp_path, layer(), scheme)[0]["state"], without[0]["state"])


@pytest.mark.long
def test_the_sanity_check_may_initialize_weights_as_under_ddp(tmp_path):
    ours, ddp = (train(tmp_path, Clamps(), scheme, num_sanity_val_steps=1) for scheme in ("local sgd", None))
    torch.testing.assert_close(ours[0]["state"], ddp[0]["state"])


@pytest.mark.cases("Gossip")
@pytest.mark.parametrize("kind", LOOPS)
def test_an_evaluation_leaves_no_trace_in_a_loop_but_a_loaded_model_stays(tmp_path, kind):
    def body(rank):
        for layer in Renorms(), Clamps():
            with kind(layer, period=100) as replicas:
                steps(replicas, layer, rank)
                own = {name: value.clone() for name, value in layer.state_dict().items()}
                with replicas.consensus():
                    layer()
                torch.testing.assert_close(layer.state_dict(), own, rtol=0, atol=0)
        with kind(layer, period=100) as replicas:
            steps(replicas, layer, rank)
            with replicas.consensus():
                layer.load_state_dict(own)
            torch.testing.assert_close(layer.state_dict(), own, rtol=0, atol=0)

    run_processes(tmp_path, 2, body)


@pytest.mark.cases("local sgd")
@pytest.mark.parametrize("scheme", ["diloco", "elastic, period", "outer step", "local sgd"])
def test_weights_that_are_clamped_after_the_batch_keep_their_limits(tmp_path, scheme):
    class Limited(Caches):
        def maintain(self, rank):
            self.a.data.clamp_(min=0.9)

    assert 0.9 <= train(tmp_path, Limited(), scheme)[0]["state"]["layer.a"].min() < 0.95


# -- on one rank ------------------------------------------------------------------------------------------------------


class Maintained(nn.Module):
    """An average with its statistics, which one rank updates; a mask and a sum, which each rank updates."""

    def __init__(self):
        super().__init__()
        self.a, self.unused, self.average, self.mask, self.sum = (
            ones(),
            ones(),
            ones(False),
            ones(False),
            ones(False),
        )
        self.register_buffer("running_mean", torch.ones(3, dtype=torch.float64))

    def maintain(self, rank):
        self.mask.data[rank] = 0
        self.sum.data[rank] += 2
        if rank == 0:
            self.average.data.mul_(0.9)
            self.running_mean += 1

    def forward(self):
        return torch.stack([self.average, self.running_mean, self.mask]).detach()


@pytest.mark.cases("elastic, period")
@pytest.mark.parametrize("scheme", BY_STEPS)
def test_what_only_rank_zero_changes_is_rank_zeros_also_after_a_resume(tmp_path, scheme):
    expected = train(tmp_path, Maintained(), None, max_epochs=3)[0]
    saves = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
    whole = train(tmp_path, Maintained(), scheme, max_epochs=3, callbacks=[saves], enable_checkpointing=True)
    resumed = train(tmp_path, Maintained(), scheme, max_epochs=3, ckpt_path=tmp_path / "epoch=0.ckpt")
    for rank in whole + resumed:
        assert torch.equal(rank["validated"], expected["validated"])
        assert torch.equal(rank["state"]["layer.average"], expected["state"]["layer.average"])
        assert rank["state"]["layer.sum"].tolist() == expected["state"]["layer.sum"].tolist() == [37, 1, 1]


class Quantizes(pl.LightningModule):
    """Keeps a code near each of four clusters, in a frozen parameter. A dead code restarts from a sample."""

    CENTERS = torch.tensor([[1.0, 1], [1, -1], [-1, 1], [-1, -1]])

    def __init__(self):
        super().__init__()
        self.codes = nn.Parameter(torch.full((4, 2), 9.0), requires_grad=False)
        self.gain = nn.Parameter(torch.ones(()))

    def training_step(self, batch, batch_idx):
        if batch_idx:  # all ranks copy what the first step writes
            x = self.CENTERS.roll(self.global_rank, 0) + 0.01 * torch.randn(4, 2)
            is_dead = torch.cdist(self.codes, x).amin(1, keepdim=True) > 1
            nearest = x[torch.cdist(self.codes, x).argmin(1)]
            self.codes.data = torch.where(is_dead, x, self.codes.lerp(nearest, 0.1))
        return self.gain.square()

    def configure_optimizers(self):
        return torch.optim.SGD([self.gain], 0.1)


@pytest.mark.cases("local sgd")
@pytest.mark.parametrize("scheme", [None, *BY_STEPS])
def test_codebooks_in_frozen_parameters_are_not_averaged(tmp_path, scheme):
    module = Quantizes()
    fit(tmp_path, module, "ddp_fork" if scheme is None else strategy_of(scheme), max_epochs=2)
    assert torch.cdist(module.CENTERS, module.codes).amin(1).max() < 0.05


@pytest.mark.cases("LocalSGD")
@pytest.mark.parametrize("kind", LOOPS)
def test_what_only_rank_zero_changes_is_rank_zeros_in_a_loop(tmp_path, kind):
    def body(rank):
        layer = Maintained()
        with kind(layer, period=2) as replicas:
            steps(replicas, layer, rank)
            with replicas.consensus():
                first = layer()
            steps(replicas, layer, rank)
            replicas.adopt_consensus()
        return first, layer()

    for seen in run_processes(tmp_path, 2, body):
        for values, n in zip(seen, (3, 6), strict=True):
            torch.testing.assert_close(values.tolist(), [[0.9**n] * 3, [1.0 + n] * 3, [0.0, 1.0, 1.0]])
