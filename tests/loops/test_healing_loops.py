"""A replica with NaN or huge values in custom loops, whose ranks are threads."""

import copy
from concurrent.futures import ThreadPoolExecutor
from math import inf, nan

import pytest
import torch
from helpers.schemes import SCHEMES
from helpers.waiting import LIMIT, TIMEOUT, until
from torch import nn
from torch.distributed import HashStore

from lightning_gossip import NotFinite

pytestmark = [pytest.mark.faults, pytest.mark.slow]

IN_STEP = ["elastic", "elastic, 4 bits", "outer step, delay", "pull", "push", "local sgd", "diloco, fragments"]
OWN_PACE = ["asynchronous", "local sgd, auto"]


class Student(nn.Module):
    """Its loss depends on a moving average of itself, so it stays NaN until that is healed too."""

    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
        self.teacher = copy.deepcopy(self.net).requires_grad_(False)
        self.register_buffer("center", torch.zeros(1))
        self.register_buffer("mask", torch.tensor([0, -inf]), persistent=False)
        self.register_buffer("missing", torch.tensor(nan), persistent=False)

    def forward(self, x):
        with torch.no_grad():
            torch._foreach_lerp_(list(self.teacher.parameters()), list(self.net.parameters()), 0.1)
            self.center.lerp_(self.teacher(x).mean(0), 0.1)
        return self.net(x) + 0.01 * self.center


class Loop:
    def __init__(self, rank, store, scheme, ranks, model, **options):
        self.rank, self.model = rank, model()
        self.optimizer = torch.optim.Adam([p for p in self.model.parameters() if p.requires_grad], 0.01)
        self.generator = torch.Generator().manual_seed(rank)
        options = {"min_replicas": 1, "timeout": TIMEOUT, "lost_after": TIMEOUT} | options
        self.replicas = SCHEMES[scheme].loop(self.model, store=store, rank=rank, world_size=ranks, **options)

    def step(self, is_faulty=False):
        with self.replicas.step():
            x = torch.randn(8, 4, generator=self.generator) * (nan if is_faulty else 1)
            self.optimizer.zero_grad()
            (self.model(x) - x[:, :1]).square().mean().backward()
            self.optimizer.step()

    def train_until(self, condition, is_faulty=False):
        """Train until the condition holds on all ranks, without building a consensus model."""

        def holds():
            for _ in range(8):
                self.step(is_faulty)
            return all(self.replicas.gather(bool(condition())))

        until(holds)

    def state(self):
        return copy.deepcopy(self.model.state_dict())


def run(body, scheme, ranks=3, model=Student, store=None, **options):
    """Return each rank's result, or its `NotFinite`."""
    store = store or HashStore()

    def as_rank(rank):
        loop = Loop(rank, store, scheme, ranks, model, **options)
        try:
            with loop.replicas:
                return body(loop)
        except NotFinite as error:
            return error

    with ThreadPoolExecutor(ranks) as pool:
        return list(pool.map(as_rank, range(ranks), timeout=2 * LIMIT))


def is_finite(tree):
    return all(leaf.isfinite().all() for leaf in torch.utils._pytree.tree_leaves(tree) if torch.is_tensor(leaf))


def linear():
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))


@pytest.mark.cases("elastic-0")
@pytest.mark.parametrize("faulty", [0, 1])
@pytest.mark.parametrize("scheme", ["elastic", "outer step", "asynchronous", "local sgd", "diloco"])
def test_a_checkpoint_has_the_mean_of_the_healthy_replicas(tmp_path, scheme, faulty):
    def body(loop):
        for step in range(3):
            loop.step(is_faulty=(loop.rank, step) == (faulty, 2))
        before = loop.state()
        loop.replicas.save(tmp_path, optimizer=loop.optimizer)
        loop.replicas.load(tmp_path, optimizer=loop.optimizer)
        assert is_finite([loop.state(), loop.optimizer.state_dict()])
        for _ in range(10):
            loop.step()
        assert loop.replicas.stats.healed == (loop.rank == faulty)
        assert loop.model.mask.tolist() == [0, -inf]
        return before

    one, other = (state for rank, state in enumerate(run(body, scheme, period=8)) if rank != faulty)
    saved = torch.load(tmp_path / "checkpoint.pt")
    assert is_finite(saved)
    # parameters that were never trained are rank 0's, and healing has given it their mean
    untrained = {name for name, p in Student().named_parameters() if not p.requires_grad and faulty != 0}
    for name, value in saved["module"].items():
        is_averaged = value.is_floating_point() and name not in {"center", *untrained}
        torch.testing.assert_close(value, (one[name] + other[name]) / 2 if is_averaged else one[name])


@pytest.mark.parametrize("ranks", [2, pytest.param(1, marks=pytest.mark.filterwarnings("ignore:.*a single rank"))])
def test_without_a_healthy_replica_the_last_checkpoint_stays(tmp_path, ranks):
    def body(loop):
        for is_faulty in (False, True):
            loop.step(is_faulty)
            loop.replicas.save(tmp_path)

    assert all("no healthy replica is left" in str(error) for error in run(body, "elastic", ranks, period=8))
    assert is_finite(torch.load(tmp_path / "checkpoint.pt"))


@pytest.mark.cases("heal-1")
@pytest.mark.parametrize(("nonfinite", "steps"), [("heal", 1), ("error", 1), ("error", 3)])
def test_a_loop_does_not_end_with_a_damaged_model(nonfinite, steps):
    def body(loop):
        loop.step()
        for _ in range(steps):
            loop.step(is_faulty=loop.rank == 1)
        return loop

    healthy, faulty = run(body, "elastic", 2, nonfinite=nonfinite, overlap=True)  # no round sees the last step
    assert is_finite(healthy.state())
    assert is_finite(faulty.state()) if nonfinite == "heal" else isinstance(faulty, NotFinite)


@pytest.mark.cases("local sgd")
@pytest.mark.parametrize("scheme", IN_STEP + OWN_PACE)
def test_healing_includes_buffers_teachers_and_the_optimizer(scheme):
    def body(loop):
        for step in range(4):
            loop.step(is_faulty=(loop.rank, step) == (1, 2))
        loop.train_until(lambda: is_finite([loop.state(), loop.optimizer.state_dict()]))
        healed = loop.replicas.stats.healed
        for _ in range(12):
            loop.step()
        assert is_finite(loop.state())
        assert loop.replicas.stats.healed == healed
        return healed > 0

    assert run(body, scheme) == [False, True, False]


@pytest.mark.cases("local sgd-linear")
@pytest.mark.parametrize("model", [linear, Student])
@pytest.mark.parametrize("scheme", IN_STEP + OWN_PACE)
def test_a_rank_that_keeps_needing_healing_leaves_and_the_others_sync(scheme, model):
    def body(loop):
        loop.train_until(lambda: loop.replicas.members == (0, 2), is_faulty=loop.rank == 1)
        exchanges = loop.replicas.stats.exchanges
        loop.train_until(lambda: loop.replicas.stats.exchanges > exchanges)
        return is_finite(loop.state()), loop.replicas.stats.healed

    first, faulty, last = run(body, scheme, model=model)
    assert first == last == (True, 0)
    assert "needed healing 4 times in a row" in str(faulty)


def test_the_state_from_the_first_batch_is_not_copied_from_a_damaged_rank():
    def body(loop):
        loop.step(is_faulty=loop.rank == 0)
        return is_finite(loop.state())

    assert run(body, "elastic", 2) == [True, True]


def test_a_rank_with_occasional_faults_stays():
    def body(loop):
        for step in range(48):
            loop.step(is_faulty=loop.rank == 1 and step % 8 == 2)
        return loop.replicas.stats.healed

    assert run(body, "elastic", 2, linear) == [0, 6]


def test_a_buffer_may_become_nan_on_all_ranks(caplog):
    def body(loop):
        loop.step()
        loop.model.mask[0] = nan
        loop.replicas.adopt_consensus()

    assert run(body, "elastic", 2) == [None, None]
    assert caplog.text.count("Buffer 'mask' contains NaN") == 2


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["elastic", "asynchronous", "local sgd"])
def test_a_damaged_donor_is_repaired_before_it_serves(scheme):
    store, given = HashStore(), []

    def train(loop):
        until(lambda: loop.step() or given)

    def body(loop):
        loop.step()
        if loop.rank == 0:
            loop.model.net[1].running_var.fill_(nan)
        loop.replicas.wait_for_all()
        if loop.rank != 2:
            return train(loop)
        loop.replicas.__exit__(OSError, OSError("the node fails"), None)
        loop = Loop(2, store, scheme, 3, Student)
        with loop.replicas:
            given.append(loop.state())
            return train(loop)

    assert run(body, scheme, store=store) == [None] * 3
    assert is_finite(given)


@pytest.mark.cases("elastic-10000", "elastic-3")
@pytest.mark.parametrize("factor", [3, 10000])
@pytest.mark.parametrize("scheme", IN_STEP + OWN_PACE)
def test_a_huge_update_is_reported(caplog, scheme, factor):
    def body(loop):
        for step in range(6):
            loop.optimizer.param_groups[0]["lr"] = 0.01 * (factor if (loop.rank, step) == (1, 4) else 1)
            loop.step()
        exchanges = max(loop.replicas.gather(loop.replicas.stats.exchanges))
        loop.train_until(lambda: loop.replicas.stats.exchanges > exchanges + 2)

    run(body, scheme, 2, linear)
    warnings = [text for text in caplog.messages if "orders of magnitude" in text]
    assert len(warnings) == (factor > 3)
    suspect = "its partner, rank 1" if "Gossip" in SCHEMES[scheme].kind else "the ranks that do not log"
    assert all("those of rank 0" in text and suspect in text for text in warnings)
