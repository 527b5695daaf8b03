"""The outer step, `orthogonalize` and Downpour's server agree on what the script has written, and what is frozen."""

import operator
import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import dropwhile

import pytest
import torch
from helpers.forked_fit import Linear, Recorder, fit, recorded, regression
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT, until
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch import nn
from torch.distributed import HashStore
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCo, Gossip
from lightning_gossip.replica import updates

OUTER = {
    "diloco": (DiLoCo, {"period": 4, "outer_warmup": 0}),
    "diloco, delay": (DiLoCo, {"period": 4, "delay": 2, "outer_warmup": 0}),
    "diloco, fragments": (DiLoCo, {"period": 4, "fragments": 2, "outer_warmup": 0}),
    "gossip": (Gossip, {"period": 4, "outer_momentum": 0.5, "outer_warmup": 0}),
}


def in_threads_of(kind, body):
    options = {"world_size": 2, "store": HashStore(), "min_replicas": 1, "timeout": TIMEOUT, "lost_after": LOST_AFTER}
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(lambda rank: body(rank, partial(kind, rank=rank, **options)), range(2), timeout=LIMIT))


def train(scheme, between, lr, steps=48, toggles=False, call=operator.call, **options):
    """Train two layers on two ranks with different data; return each rank's first weight after each step.

    With ``toggles``, that weight requires a gradient only until the backward pass ends, as in StyleGAN2.
    """
    kind, arguments = OUTER[scheme]

    def body(rank, create):
        generator = torch.Generator().manual_seed(rank)
        module = nn.Sequential(nn.Linear(64, 300, bias=False), nn.Linear(300, 1, bias=False)).double()
        for parameter in module.parameters():
            nn.init.normal_(parameter, std=0.1, generator=generator)
        optimizer = torch.optim.SGD(module.parameters(), lr, momentum=0.5)
        seen = {}
        with create(module, **arguments | options) as replicas:
            for step in range(1, steps + 1):
                with replicas.step():
                    optimizer.zero_grad()
                    x = torch.randn(8, 64, dtype=torch.float64, generator=generator)
                    if toggles:
                        module[0].requires_grad_(True)
                    (module(x) - rank).square().mean().backward()
                    if toggles:
                        module[0].requires_grad_(False)
                    call(optimizer.step)
                between(module[0].weight, rank, step)
                seen[step] = module[0].weight.detach().clone()
        return seen

    return in_threads_of(kind, body)


W = torch.randn(300, 64, dtype=torch.float64, generator=torch.Generator().manual_seed(5))


@pytest.mark.parametrize(
    ("scheme", "options"), [("diloco", {}), ("gossip", {}), ("gossip", {"outer_momentum": 0})], ids=str
)
@pytest.mark.parametrize("at", [5, 16])
def test_weights_that_are_written_through_data_are_not_orthogonalized(scheme, options, at):
    def load(weight, rank, step):
        if step == at:
            weight.data.copy_(W)

    for seen in train(scheme, load, lr=0, orthogonalize=True, **options):
        torch.testing.assert_close(seen[48], W)


@pytest.mark.parametrize("scheme", OUTER)
def test_the_outer_momentum_leaves_a_layer_alone_that_all_ranks_have_frozen(scheme):
    def freeze(weight, rank, step):
        weight.requires_grad_(not 16 <= step < 40)

    for seen in train(scheme, freeze, lr=0.01):
        torch.testing.assert_close(seen[40], seen[24], rtol=0, atol=1e-4 if "diloco" in scheme else 1e-15)
        assert torch.dist(seen[48], seen[40]) > 0.01


@pytest.mark.parametrize("scheme", ["diloco", "diloco, fragments"])
def test_a_layer_that_one_rank_freezes_keeps_its_outer_step(scheme):
    def freeze(weight, rank, step):
        weight.requires_grad_(rank == 0 or step < 16)

    def rest(weight, rank, step):
        if step == 16 and rank == 1:
            weight.register_post_accumulate_grad_hook(lambda p: setattr(p, "grad", None))

    torch.testing.assert_close(train(scheme, freeze, lr=0.01), train(scheme, rest, lr=0.01), rtol=0, atol=0)


@pytest.mark.parametrize("scheme", OUTER)
def test_a_layer_that_is_frozen_only_between_its_backward_pass_and_the_next_keeps_its_outer_step(scheme):
    frozen = train(scheme, lambda *_: None, lr=0.01, toggles=True)
    torch.testing.assert_close(frozen, train(scheme, lambda *_: None, lr=0.01), rtol=0, atol=0)


@pytest.mark.parametrize("scheme", OUTER)
def test_each_row_that_the_sample_misses_is_set_once(scheme):
    rows = {5: 1, 18: 3, 31: 5}

    def set_row(weight, rank, step):
        if step in rows:
            with torch.no_grad():
                weight[rows[step]] = 1

    for seen in train(scheme, set_row, lr=0):
        torch.testing.assert_close(seen[48][[1, 3, 5]], torch.ones(3, 64, dtype=torch.float64))


@pytest.mark.parametrize("scheme", OUTER)
def test_writes_that_change_nothing_or_recur_leave_the_outer_step_alone(scheme):
    @torch.no_grad()
    def swap(weight, rank, step):
        if step % 10 == 0:
            own = weight.clone()
            weight.copy_(W).copy_(own)

    @torch.no_grad()
    def clamp(weight, rank, step):
        weight.clamp_(-9, 9)

    untouched = train(scheme, lambda *_: None, lr=0.01)
    for between in (swap, clamp) if "fragments" not in scheme else (swap,):
        torch.testing.assert_close(train(scheme, between, lr=0.01), untouched, rtol=0, atol=0)


@pytest.mark.parametrize("scheme", OUTER)
def test_only_the_first_of_rare_writes_that_no_sample_shows_costs_an_outer_step(scheme):
    @torch.no_grad()
    def clamp(steps, weight, rank, step):
        if step in steps:
            weight.clamp_(-9, 9)

    once, often = (train(scheme, partial(clamp, steps), lr=0.01) for steps in ([9], range(9, 48, 9)))
    torch.testing.assert_close(often, once, rtol=0, atol=0)


class WithTemperature(Linear):
    def __init__(self):
        super().__init__()
        self.temperature = nn.Parameter(torch.ones((), dtype=torch.float64))

    def configure_optimizers(self):
        return torch.optim.Adam(self.layer.parameters(), 0.01)


@pytest.mark.forks
@pytest.mark.cases("on_validation_epoch_end")
@pytest.mark.parametrize("hook", ["on_validation_start", "on_validation_epoch_end", "on_train_epoch_start"])
def test_downpour_keeps_what_a_hook_gives_a_parameter_without_an_optimizer(tmp_path, hook):
    class Calibrated(WithTemperature):
        pass

    setattr(Calibrated, hook, lambda self: self.temperature.data.fill_(2.64 + self.current_epoch))
    saves = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, save_on_train_epoch_end=True)
    flags = {"callbacks": [saves], "enable_checkpointing": True, "num_sanity_val_steps": 0, "max_epochs": 3}
    module = Calibrated()
    strategy = strategy_of("downpour", reduction="mean", n_push=5, n_pull=5)
    fit(tmp_path, module, strategy, train=DataLoader(regression(104), 4), val=DataLoader(regression(8), 4), **flags)
    saved = [torch.load(tmp_path / f"epoch={epoch}.ckpt")["state_dict"]["temperature"].item() for epoch in range(3)]
    assert [*saved, module.temperature.item()] == pytest.approx([2.64, 3.64, 4.64, 4.64], abs=1e-12)


class OneLateWorker(WithTemperature):
    """Calls ``write`` at the start of an epoch. Rank ``late`` makes no step until the other one has trained a while."""

    def __init__(self, folder, late, write):
        super().__init__()
        self.trained, self.late, self.write = folder / "trained", late, write

    def configure_optimizers(self):
        return torch.optim.SGD(self.layer.parameters(), 0.05, momentum=0.5)

    def on_train_epoch_start(self):
        with torch.no_grad():
            self.write(self)

    def on_train_batch_start(self, batch, batch_idx):
        if self.global_rank == self.late:
            until(self.trained.exists)
        elif self.trainer.strategy.exchange.stats.pushes > 20:
            self.trained.touch()
        else:
            time.sleep(0.02)  # the answers to its pushes arrive before its batches end

    def train_once(self, folder, **options):
        strategy = strategy_of("downpour", reduction="mean", n_push=1, n_pull=1, **options)
        return fit(folder, self, strategy, train=DataLoader(regression(1600), 4), max_epochs=1)


@pytest.mark.forks
@pytest.mark.parametrize(("late", "warmup_steps"), [(0, 0), (1, 0), (1, 4)])
@pytest.mark.parametrize("method", ["fill_", "mul_"])
def test_downpour_applies_a_write_before_the_first_step_once(tmp_path, method, late, warmup_steps):
    module = OneLateWorker(tmp_path, late, lambda own: getattr(own.temperature, method)(2.64))
    module.train_once(tmp_path, warmup_steps=warmup_steps)
    assert module.temperature.item() == pytest.approx(2.64, abs=1e-12)


@pytest.mark.forks
def test_a_late_workers_own_initial_value_does_not_erase_the_training_of_the_other(tmp_path):
    class Watched(OneLateWorker):
        def on_train_batch_end(self, *_):
            recorded(self).setdefault("biases", []).append(self.layer.bias.item())

    def write(own):
        own.layer.bias.fill_(-9)
        own.temperature.fill_(2 + own.global_rank)

    module = Watched(tmp_path, 1, write)
    biases = module.train_once(tmp_path)[0]["biases"]
    assert module.temperature.item() == pytest.approx(2, abs=1e-12)
    assert min(dropwhile(lambda bias: bias < 0, biases)) > -1


@pytest.mark.forks
def test_downpour_takes_rank_0s_initial_values_if_the_ranks_write_different_parameters(tmp_path):
    def write(own):
        own.temperature.mul_(2)
        if own.global_rank == 0:
            own.threshold.fill_(3)

    module = OneLateWorker(tmp_path, 1, write)
    module.threshold = nn.Parameter(torch.ones((), dtype=torch.float64))
    module.train_once(tmp_path, warmup_steps=4)
    assert [module.temperature.item(), module.threshold.item()] == pytest.approx([2, 3], abs=1e-12)


@pytest.mark.forks
@pytest.mark.parametrize("options", [{}, {"min_replicas": 1}, {"warmup_steps": 4}], ids=str)
@pytest.mark.parametrize("gathers", [False, True])
def test_no_worker_trains_with_the_old_value_while_rank_0_is_in_its_first_hook(tmp_path, gathers, options):
    class Calibrated(WithTemperature):
        def on_train_epoch_start(self):
            if gathers:
                self.all_gather(torch.ones(1))  # this ends a warm-up
            time.sleep(1 if self.global_rank == 0 else 0)
            self.temperature.data.fill_(5)

        def on_train_batch_end(self, *_):
            recorded(self).setdefault("temperatures", set()).add(self.temperature.item())

    strategy = strategy_of("downpour", reduction="mean", **options)
    results = fit(tmp_path, Calibrated(), strategy, train=DataLoader(regression(400), 4), max_epochs=1)
    assert [result["temperatures"] for result in results] == [{5}] * 2


@pytest.mark.forks
@pytest.mark.faults
@pytest.mark.parametrize("warmup_steps", [0, 4])
def test_the_next_worker_gives_the_initial_values_if_rank_0_is_lost_in_its_first_hook(tmp_path, warmup_steps):
    class Calibrated(WithTemperature):
        def on_train_epoch_start(self):
            if self.global_rank == 0:
                Recorder(tmp_path).on_fit_end(self.trainer, self)
                os.kill(os.getpid(), signal.SIGKILL)
            self.temperature.data.fill_(5)

    strategy = strategy_of("downpour", reduction="mean", min_replicas=1, warmup_steps=warmup_steps)
    survivor = fit(tmp_path, Calibrated(), strategy, train=DataLoader(regression(400), 4), max_epochs=1)[1]
    assert survivor["state"]["temperature"] == 5


@pytest.mark.forks
@pytest.mark.parametrize("evaluate", ["consensus", "replica"])
def test_only_rank_0_needs_the_hook_that_gives_initial_values(tmp_path, evaluate):
    class Calibrate(Callback):
        def on_train_epoch_start(self, trainer, pl_module):
            pl_module.temperature.data.fill_(5)

    class Calibrated(WithTemperature):
        def setup(self, stage):
            if self.global_rank == 0:
                self.trainer.callbacks.append(Calibrate())

    strategy = strategy_of("downpour", reduction="mean", evaluate=evaluate)
    assert fit(tmp_path, Calibrated(), strategy, max_epochs=1)[0]["state"]["temperature"] == 5


def test_a_run_has_one_optimizer_hook_until_it_ends():
    def body(rank, create):
        module = nn.Linear(2, 2)
        with create(module, orthogonalize=True) as replicas:
            with replicas.step():
                module(torch.ones(2)).sum().backward()
                torch.optim.SGD(module.parameters(), 0.1).step()
            steps = replicas._run.steps
            during = [hook for hook in updates._called if getattr(hook.method(), "__self__", None) is steps]
        return len(during), [hook for hook in updates._called if hook in during]

    assert in_threads_of(DiLoCo, body) == [(1, [])] * 2


def in_another_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result(LIMIT)


@pytest.mark.parametrize("scheme", OUTER)
def test_the_optimizer_of_another_replicas_thread_does_not_touch_this_one(scheme):
    """torch does not lock `grad`: reading it while its thread frees it crashes the process, then or much later."""
    readers = set()

    class Watched(nn.Parameter):
        def __getattribute__(self, name):
            if name in ("grad", "requires_grad"):
                readers.add(threading.get_ident())
            return super().__getattribute__(name)

    kind, arguments = OUTER[scheme]
    module = nn.Sequential(*(nn.ParameterList([Watched(torch.zeros(2))]) for _ in range(2)))
    optimizer, other = torch.optim.SGD(module.parameters(), 0.1), torch.optim.SGD([torch.zeros(1)], 0.1)
    with pytest.warns(UserWarning, match="single rank"):
        replicas = kind(module, rank=0, world_size=1, store=HashStore(), min_replicas=1, **arguments)
    with replicas:
        for _ in range(12):
            with replicas.step():
                sum(p.sum() for p in module.requires_grad_(True).parameters()).backward()
                module.requires_grad_(False)
                in_another_thread(other.step)
                optimizer.step()
    assert readers == {threading.get_ident()}


@pytest.mark.parametrize("scheme", OUTER)
def test_a_replicas_own_optimizer_may_step_in_another_thread(scheme):
    plain = train(scheme, lambda *_: None, lr=0.01, toggles=True)
    elsewhere = train(scheme, lambda *_: None, lr=0.01, toggles=True, call=in_another_thread)
    torch.testing.assert_close(elsewhere, plain, rtol=0, atol=0)
