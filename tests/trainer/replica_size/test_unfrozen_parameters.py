"""The ranks of a replica also train together what is unfrozen or added after DDP has wrapped the module.

DDP itself lets these parameters drift apart, so the control is a replica of one rank with the joined batches.
"""

import math
import time

import lightning.pytorch as pl
import pytest
import torch
import torch.distributed as dist
from helpers.forked_fit import fit, recorded, regression
from helpers.forked_ranks import run_processes
from helpers.schemes import strategy_of
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import BackboneFinetuning
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Sampler

from lightning_gossip import LocalSGD, ReplicaFabricStrategy
from lightning_gossip.replica.late_gradients import follow_forward

pytestmark = pytest.mark.forks

ROWS, BATCH = 64, 16


class Slices(Sampler):
    """The ranks divide each of the same batches among them."""

    def __iter__(self):
        return iter(
            torch.arange(ROWS)
            .view(-1, dist.get_world_size(), BATCH // dist.get_world_size())[:, dist.get_rank()]
            .flatten()
            .tolist()
        )

    def __len__(self):
        return ROWS // dist.get_world_size()


def loader(ranks):
    return DataLoader(regression(ROWS), BATCH // ranks, sampler=Slices())


def layer(outputs, seed):
    torch.manual_seed(seed)
    return nn.Linear(3, outputs, dtype=torch.float64)


def weights(module):
    return {name: p.detach().clone() for name, p in module.named_parameters()}


class Finetuned(pl.LightningModule):
    """A callback unfreezes the backbone."""

    def __init__(self):
        super().__init__()
        self.backbone, self.head = layer(3, 0), layer(1, 1)

    def configure_callbacks(self):
        return [BackboneFinetuning(unfreeze_backbone_at_epoch=1, backbone_initial_lr=0.05)]

    def forward(self, x):
        return self.head(self.backbone(x).tanh()).squeeze(1)

    def training_step(self, batch):
        return mse_loss(self(batch[0]), batch[1])

    def on_train_batch_end(self, *args):
        recorded(self).setdefault("steps", []).append(weights(self))

    def configure_optimizers(self):
        return torch.optim.Adam(self.head.parameters(), lr=0.05)


class InStep(Finetuned):
    """Unfreezes the backbone within a step."""

    def __init__(self):
        super().__init__()
        self.backbone.requires_grad_(False)

    def configure_callbacks(self):
        return []

    def training_step(self, batch):
        if self.global_step == 1 and not self.backbone.weight.requires_grad:
            self.backbone.requires_grad_(True)
            self.optimizers().add_param_group({"params": self.backbone.parameters()})
        return super().training_step(batch)


class Manual(InStep):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        loss = super().training_step(batch)
        self.optimizers().zero_grad()
        self.manual_backward(loss)
        nn.utils.clip_grad_norm_(self.parameters(), 0.1)
        self.optimizers().step()


class ClipsInAHook(InStep):
    def on_after_backward(self):
        nn.utils.clip_grad_norm_(self.parameters(), 0.1)


class Recomputes(InStep):
    def forward(self, x):
        hidden = checkpoint(self.backbone, x.clone().requires_grad_(), use_reentrant=True)
        return checkpoint(self.head, hidden.tanh(), use_reentrant=True).squeeze(1)


class Grows(InStep):
    """Adds a layer in the second epoch."""

    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.added = layer(3, self.seed())
            self.optimizers().add_param_group({"params": self.added.parameters()})

    def seed(self):
        return 2

    def forward(self, x):
        return super().forward(self.added(x) if hasattr(self, "added") else x)


def train(folder, module, ranks, strategy, **options):
    options |= {"max_epochs": 2, "use_distributed_sampler": False}
    return fit(folder, module, strategy, devices=ranks, train=loader(ranks), **options)


def assert_same_steps(one, other, atol=0.0):
    torch.testing.assert_close(one["steps"], other["steps"], rtol=0, atol=atol)


CASES = {
    "callback": (Finetuned, "elastic", {}, {}),
    "accumulation": (Finetuned, "local sgd", {}, {"accumulate_grad_batches": 2, "gradient_clip_val": 0.1}),
    "in a step": (InStep, "diloco, unrounded", {}, {}),
    "manual": (Manual, "local sgd", {}, {}),
    "clipping hook": (ClipsInAHook, "elastic", {}, {}),
    "checkpointing": (Recomputes, "local sgd", {}, {}),
    "added": (Grows, "local sgd", {}, {}),
    "min_replicas": (Finetuned, "local sgd", {"min_replicas": 1}, {}),
}


@pytest.mark.cases("callback", "manual")
@pytest.mark.parametrize("case", CASES)
def test_a_replica_of_two_ranks_equals_one_rank_with_the_joined_batches(tmp_path, case):
    kind, name, arguments, options = CASES[case]
    shared = train(tmp_path, kind(), 4, strategy_of(name, replica_size=2, **arguments), **options)
    single = train(tmp_path, kind(), 2, strategy_of(name, **arguments), **options)
    assert not torch.equal(single[0]["state"]["backbone.weight"], kind().backbone.weight)
    for rank, seen in enumerate(shared):
        assert_same_steps(seen, shared[rank // 2 * 2])
        assert_same_steps(seen, single[rank // 2], atol=1e-12)
        torch.testing.assert_close(seen["state"], single[0]["state"], rtol=0, atol=1e-12)


@pytest.mark.long
def test_ddp_lets_the_backbone_drift_apart(tmp_path):
    first, second = train(tmp_path, Finetuned(), 2, DDPStrategy(start_method="fork"))
    assert not torch.equal(first["state"]["backbone.weight"], second["state"]["backbone.weight"])


class OwnSeeds(Grows):
    def seed(self):
        return self.global_rank


class Overflows(InStep):
    """Only the backbone's gradient overflows, and only on one rank."""

    def on_before_backward(self, loss):
        if self.global_step == 3 and self.global_rank == 1:
            self.overflow = self.backbone.bias.register_hook(lambda gradient: gradient * math.inf)

    def on_after_backward(self):
        if hasattr(self, "overflow"):
            self.overflow.remove()


@pytest.mark.long
@pytest.mark.parametrize("kind", [OwnSeeds, Overflows])
def test_the_ranks_of_a_replica_stay_equal(tmp_path, kind):
    plugins = [MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))] if kind is Overflows else []
    ranks = train(tmp_path, kind(), 4, strategy_of("local sgd", replica_size=2, period=100), plugins=plugins)
    assert_same_steps(*ranks[:2])
    assert_same_steps(*ranks[2:])
    before, after = (step["head.weight"] for step in ranks[0]["steps"][2:4])
    assert torch.equal(before, after) == (kind is Overflows)


def loop(module, forward, replicas, ranks):
    optimizer = torch.optim.Adam(module.parameters(), lr=0.05)
    with replicas:
        for step, (x, y) in enumerate(loader(ranks)):
            if step == 1:
                module.backbone.requires_grad_(True)
            with replicas.step():
                optimizer.zero_grad()
                mse_loss(forward(x), y).backward()
                nn.utils.clip_grad_norm_(module.parameters(), 0.1)
                optimizer.step()
    return weights(module)


@pytest.mark.cases("plain")
@pytest.mark.parametrize("front_end", ["plain", "min_replicas", "fabric"])
def test_a_loop_equals_one_rank_with_the_joined_batches(tmp_path, front_end):
    def single(rank):
        module = InStep()
        return loop(module, module, LocalSGD(module, period=3), 2)

    def plain(rank):
        module = InStep()
        replicas = LocalSGD(module, period=3, replica_size=2, min_replicas=1 if front_end == "min_replicas" else None)
        return loop(module, DistributedDataParallel(module, process_group=replicas.replica_group), replicas, 4)

    def launched(fabric):
        module = InStep()
        model = fabric.setup(module)
        result = loop(module, model, LocalSGD(model, period=3, replica_size=2), 4)
        torch.save(result, tmp_path / f"fabric_{fabric.global_rank}.pt")

    (tmp_path / "single").mkdir()
    expected = run_processes(tmp_path / "single", 2, single)
    if front_end == "fabric":
        strategy = ReplicaFabricStrategy(replica_size=2, start_method="fork")
        Fabric(accelerator="cpu", strategy=strategy, devices=4).launch(launched)
        found = [torch.load(tmp_path / f"fabric_{rank}.pt") for rank in range(4)]
    else:
        found = run_processes(tmp_path, 4, plain)
    for rank, result in enumerate(found):
        torch.testing.assert_close(result, expected[rank // 2], rtol=0, atol=1e-12)


@pytest.mark.long
def test_ranks_may_make_different_numbers_of_forward_passes_for_one_backward_pass(tmp_path):
    def body(rank):
        module = InStep()
        replicas = LocalSGD(module, period=100, replica_size=2)
        wrapper = DistributedDataParallel(module, process_group=replicas.replica_group)
        return loop(module, lambda x: sum(wrapper(x) for _ in range(1 + rank % 2)), replicas, 4)

    first, second, *_ = run_processes(tmp_path, 4, body)
    assert not torch.equal(first["backbone.weight"], InStep().backbone.weight)
    torch.testing.assert_close(first, second, rtol=0, atol=0)


@pytest.mark.long
def test_a_gradient_that_ddp_reduces_in_place_is_left_to_it(tmp_path):
    """The backbone is frozen only after it was wrapped, and DDP's reduction takes its time."""

    def slow_mean(group, bucket):
        def finish(reduced):
            time.sleep(0.05)
            return bucket.buffer().copy_(reduced.value()[0] / 2)

        own = bucket.buffer().clone()
        bucket.buffer().fill_(math.nan)
        return dist.all_reduce(own, group=group, async_op=True).get_future().then(finish)

    def body(rank):
        module = InStep().requires_grad_(True)
        replicas = LocalSGD(module, period=100, replica_size=2)
        options = {"find_unused_parameters": True, "gradient_as_bucket_view": True}
        wrapper = DistributedDataParallel(module, process_group=replicas.replica_group, **options)
        wrapper.register_comm_hook(replicas.replica_group, slow_mean)
        module.backbone.requires_grad_(False)
        all_reduce, seen = dist.all_reduce, []

        def noting(tensor, *args, **kwargs):
            seen.append(bool(tensor.isfinite().all()))
            return all_reduce(tensor, *args, **kwargs)

        dist.all_reduce = noting
        return loop(module, wrapper, replicas, 4), all(seen)

    first, second, *_ = run_processes(tmp_path, 4, body)
    assert first[1], "a gradient was read while DDP was reducing it"
    torch.testing.assert_close(first[0], second[0], rtol=0, atol=0)


class Parts(nn.Module):
    """Each rank uses other frozen parts, and may hide its result in an object."""

    def __init__(self):
        super().__init__()
        self.frozen = nn.ParameterList(torch.ones(2) for _ in range(3)).requires_grad_(False)
        self.table = nn.Embedding(3, 1, sparse=True).requires_grad_(False)
        self.trained = nn.Parameter(torch.ones(1))

    def forward(self, rank, hide):
        loss = self.trained.sum() + self.frozen[0].sum() * (rank + 1)
        if rank:
            loss = loss + self.frozen[1].sum() + self.table(torch.tensor([1])).sum()
        return hide(loss)


@pytest.mark.cases("a tensor")
@pytest.mark.parametrize("hide", [lambda loss: loss, torch.distributions.Exponential], ids=["a tensor", "an object"])
def test_only_a_backward_pass_that_ddp_synchronizes_averages_the_gradients_that_any_rank_has(tmp_path, hide):
    def body(rank):
        def backward():
            result = wrapper(rank, hide)
            getattr(result, "rate", result).backward()

        def all_reduce(*args, **kwargs):
            calls.append(None)
            return of_torch(*args, **kwargs)

        module, calls, of_torch = Parts(), [], dist.all_reduce
        dist.all_reduce = all_reduce
        wrapper = DistributedDataParallel(module)
        follow_forward(wrapper)
        backward()
        module.requires_grad_(True)
        with wrapper.no_sync():
            backward()
        assert not calls
        backward()
        return [p.grad for p in module.frozen], module.table.weight.grad

    for (both, one, none), sparse in run_processes(tmp_path, 2, body):
        assert (both.tolist(), one.tolist(), none) == ([3, 3], [1, 1], None)
        assert sparse.is_sparse
        assert sparse.to_dense().flatten().tolist() == [0, 1, 0]
