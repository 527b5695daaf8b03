"""Optimizers with their own version of the parameters train like those without, or end the run with an error."""

import copy
from functools import partial

import pytest
import torch
from helpers.forked_fit import Linear, fit, regression
from helpers.forked_ranks import run_processes
from helpers.lightning_modules import LR, Slopes
from helpers.schemes import BY_STEPS, strategy_of
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

from lightning_gossip import DiLoCo, Gossip, LocalSGD
from lightning_gossip.replica.checks.overwrites import OverwriteCheck

pytestmark = pytest.mark.forks


class Adds(torch.optim.Optimizer):
    """SGD that is none of torch's."""

    def __init__(self, parameters, lr=LR):
        super().__init__(parameters, {})
        self.lr, self.hidden = lr, {}

    def step(self, closure=lambda: None):
        closure()
        with torch.no_grad():
            for p in self.param_groups[0]["params"]:
                self.update(p, self.state[p])

    def update(self, p, state):
        p -= self.lr * p.grad


class InState(Adds):
    def update(self, p, state):
        p.copy_(state.setdefault("master", p.double().clone()).sub_(self.lr * p.grad))


class Hidden(InState):
    def update(self, p, state):
        super().update(p, self.hidden.setdefault(p, {}))


class InGroups(torch.optim.SGD):
    """Has wider copies in place of the module's parameters."""

    def __init__(self, parameters, lr=LR):
        self.copies = {p: p.detach().double() for p in parameters}
        super().__init__(self.copies.values(), lr)

    def step(self, closure=lambda: None):
        closure()
        for p, wider in self.copies.items():
            wider.grad, p.grad = p.grad.double(), None
        super().step()
        for p, wider in self.copies.items():
            p.data.copy_(wider)


class ScheduleFree(Adds):
    """Defazio et al. 2024, arXiv:2405.15682: the parameter lies between the iterate z and the mean of all iterates."""

    def update(self, p, state):
        z = state.setdefault("z", p.clone())
        state["k"] = state.get("k", 0) + 1
        mean = (p - 0.1 * z) / 0.9
        z -= self.lr * p.grad
        p.copy_(0.9 * mean.lerp(z, 1 / state["k"]) + 0.1 * z)


class Apart(Slopes):
    """Each rank moves the weight along its own axis."""

    def __init__(self, optimizer):
        super().__init__()
        self.optimizer = optimizer
        self.float()

    def training_step(self, batch, batch_idx):
        return self.weight[self.global_rank % 3]

    def configure_optimizers(self):
        return self.optimizer([self.weight])


def replicas(folder, scheme, optimizer, devices=2, **options):
    """Return the weights after a step without an exchange, whose update would have overwritten the last one."""
    strategy = strategy_of(scheme, evaluate="replica", **options)
    ranks = fit(folder, Apart(optimizer), strategy, train=DataLoader(regression(), 2), max_steps=23, devices=devices)
    return torch.stack([rank["state"]["weight"] for rank in ranks])


@pytest.mark.cases("local sgd-InState")
@pytest.mark.parametrize("optimizer", [InState, InGroups])
@pytest.mark.parametrize("scheme", [name for name in BY_STEPS if name not in ("asynchronous", "downpour")])
def test_copies_train_like_the_parameters_themselves(tmp_path, scheme, optimizer):
    expected = replicas(tmp_path, scheme, partial(torch.optim.SGD, lr=LR))
    torch.testing.assert_close(replicas(tmp_path, scheme, optimizer), expected)


@pytest.mark.long
def test_copies_follow_on_all_ranks_of_a_replica(tmp_path):
    train = partial(replicas, tmp_path, "local sgd", devices=4, replica_size=2)
    torch.testing.assert_close(train(InState), train(partial(torch.optim.SGD, lr=LR)))


class Halves(Linear):
    """Each rank's data has one of two features, so a rank that trains alone learns one weight."""

    def __init__(self, optimizer):
        super().__init__()
        self.layer = nn.Linear(2, 1, bias=False)
        nn.init.ones_(self.layer.weight)
        self.optimizer = optimizer

    def training_step(self, batch, batch_idx):
        torch.distributed.barrier()  # ranks with their own pace stay together
        return (self.layer.weight[0, self.global_rank] - 3).square()

    def configure_optimizers(self):
        return self.optimizer(list(self.parameters()))


@pytest.mark.long
@pytest.mark.parametrize("optimizer", [InState, InGroups])
@pytest.mark.parametrize("scheme", ["downpour, every step", "asynchronous"])
def test_ranks_with_their_own_pace_reach_the_result_of_ddp(tmp_path, scheme, optimizer):
    strategy = strategy_of(scheme, load_balancing=False, evaluate="replica")
    data = DataLoader(regression(300), 1)
    expected, actual = (
        fit(tmp_path, Halves(optimizer), each, train=data, max_epochs=1) for each in ("ddp_fork", strategy)
    )
    for rank in actual:
        torch.testing.assert_close(rank["state"], expected[0]["state"], rtol=0, atol=0.2)


@pytest.mark.cases("asynchronous")
@pytest.mark.parametrize("scheme", BY_STEPS)
def test_copies_that_cannot_be_found_end_the_run(tmp_path, scheme):
    strategy = strategy_of(scheme, load_balancing=False)
    with pytest.raises(Exception, match="The optimizer Hidden overwrites exchanges"):
        fit(tmp_path, Halves(Hidden), strategy, train=DataLoader(regression(300), 1), max_epochs=1)


class Offloading:
    """Has one inner optimizer for each parameter's copy, and writes that back after the inner step."""

    def __init__(self, parameters):
        self.copies = {p: p.detach().clone() for p in parameters}
        self.inner = {p: torch.optim.AdamW([own], 0.01) for p, own in self.copies.items()}

    def step(self):
        for p, inner in self.inner.items():
            self.copies[p].grad, p.grad = p.grad, None
            inner.step()
            p.data.copy_(self.copies[p])


@pytest.mark.cases("DiLoCo-3-1")
@pytest.mark.parametrize(("count", "differing"), [(2, 0), (3, 1), (4, 1), (5, 1), (5, 3), (5, 4)])
@pytest.mark.parametrize("kind", [LocalSGD, DiLoCo])
def test_the_checks_of_several_optimizers_in_a_step_do_not_hide_each_other(tmp_path, kind, count, differing):
    def body(rank):
        module = nn.ParameterList(torch.zeros(2) for _ in range(count))
        optimizer = Offloading(module.parameters())
        with kind(module, period=8) as replicas:
            for _ in range(100):
                with replicas.step():
                    (sum(p.sum() for p in module) - 2 * rank * module[differing].sum()).backward()
                    optimizer.step()

    for error in run_processes(tmp_path, 2, body, expect_errors=True):
        assert "The optimizer AdamW overwrites exchanges" in str(error)


class Binarized(nn.Linear):
    """Courbariaux et al. 2016, arXiv:1602.02830: the real weights are in the parameter only during the update."""

    def forward(self, x):
        self.real = getattr(self, "real", self.weight.data.clone())
        self.weight.data = self.real.sign()
        return super().forward(x)

    def update(self, optimizer):
        self.weight.data.copy_(self.real)
        optimizer.step()
        self.real.copy_(self.weight.data)


class Clipped(nn.Linear):
    """Most weights are at a limit, to which they return after an outer step has moved them beyond it."""

    def forward(self, x):
        self.weight.data.clamp_(-0.01, 0.01)
        return super().forward(x)

    def update(self, optimizer):
        optimizer.step()
        self.weight.data.clamp_(-0.01, 0.01)


@pytest.mark.cases("Gossip")
@pytest.mark.parametrize("kind", [Gossip, partial(LocalSGD, period=2), partial(DiLoCo, period=2, outer_warmup=0)])
def test_a_module_that_undoes_exchanges_ends_the_run_but_limits_do_not(tmp_path, kind):
    def train(layer, rank):
        model = layer(16, 4)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        with kind(model) as replicas:
            for step in range(20):
                with replicas.step():
                    optimizer.zero_grad()
                    x = torch.rand(16, generator=torch.Generator().manual_seed(2 * step + rank))
                    model(x).sum().backward()
                    model.update(optimizer)

    run_processes(tmp_path, 2, partial(train, Clipped))
    errors = run_processes(tmp_path, 2, partial(train, Binarized), expect_errors=True)
    assert all(errors)
    assert any("Parameter 'weight' is overwritten with its old values" in error for error in errors)


def loop(kind, optimizer, rank, resumed_at=None):
    """Return the weight after 40 steps towards this rank's own optimum."""
    model = nn.ParameterList([torch.full((3,), 4.0, dtype=torch.float64)])
    inner, state = optimizer(list(model)), None
    for steps in (40,) if resumed_at is None else (resumed_at, 40 - resumed_at):
        own = copy.deepcopy(model.state_dict())
        with kind(model) as replicas:
            if state is not None:
                model.load_state_dict(own)
                replicas.load_state_dict(state)
            for _ in range(steps):
                with replicas.step():
                    model[0].grad = model[0].detach() - (1 - 2 * rank)
                    inner.step()
            state = replicas.state_dict()
    return model[0].detach()


@pytest.mark.parametrize("overlap", [False, pytest.param(True, marks=pytest.mark.long)])
def test_schedule_free_equals_a_replay_also_after_a_resume_far_from_its_copy(tmp_path, overlap):
    y, z = torch.full((2, 2, 3), 4.0, dtype=torch.float64)
    for step in range(1, 41):
        x = (y - 0.1 * z) / 0.9
        z = z - 0.05 * (y - torch.tensor([[1.0], [-1.0]]))
        stepped = 0.9 * x.lerp(z, 1 / step) + 0.1 * z
        sent = y if overlap else stepped
        move = sent.mean(0) - sent if step % 4 == 0 else 0
        y, z = stepped + move, z + move
        assert step != 35 or torch.dist(y, z) > 0.7 * y.norm()

    def body(rank):
        train = partial(loop, optimizer=partial(ScheduleFree, lr=0.05), rank=rank)
        kinds = [partial(kind, period=4, overlap=overlap) for kind in (Gossip, LocalSGD)]
        return [train(kind, resumed_at=at) for kind in kinds for at in (None, 35)]

    for rank, results in enumerate(run_processes(tmp_path, 2, body)):
        torch.testing.assert_close(results, [y[rank]] * 4)


@pytest.mark.cases("Gossip")
@pytest.mark.parametrize("kind", [Gossip, partial(LocalSGD, period=1), partial(DiLoCo, period=4)])
def test_a_loop_tells_gradients_that_undo_exchanges_from_hidden_copies(tmp_path, kind):
    """Near the end, each update moves a replica back by as much as the exchange has moved it."""

    def body(rank):
        return [loop(kind, optimizer, rank) for optimizer in (partial(torch.optim.SGD, lr=LR), Adds, InState)]

    for expected, *others in run_processes(tmp_path, 2, body):
        torch.testing.assert_close(others, [expected] * 2)
    for error in run_processes(tmp_path, 2, partial(loop, kind, Hidden), expect_errors=True):
        assert "The optimizer Hidden overwrites exchanges" in str(error)


@pytest.mark.parametrize("begins", [0, 29, 30, 100])
def test_a_hidden_copy_is_found_soon_after_it_begins_to_overwrite(begins):
    p, check = torch.ones(3), OverwriteCheck("Late")

    def train(steps):
        for step in range(steps):
            check.before_update(may_displace=True)
            if step > begins:
                p.fill_(1)
            check.after_update()
            check.before_exchange([p])
            p.fill_(1 if step < begins else 2)
            check.after_exchange()

    with pytest.raises(RuntimeError, match="The optimizer Late overwrites exchanges"):
        train(begins + 15)


@pytest.mark.cases("LocalSGD")
@pytest.mark.parametrize("kind", [Gossip, LocalSGD])
def test_healing_and_adopting_reach_the_copies(tmp_path, kind):
    def train(rank, optimizer):
        model = nn.ParameterList([torch.ones(3)])
        inner = optimizer(list(model))
        with kind(model, period=3, nonfinite="heal") as replicas:
            for step in range(1, 18):
                with replicas.step():
                    model[0].grad = torch.eye(3)[rank] * (torch.nan if (rank, step) == (1, 4) else 1)
                    inner.step()
                if step in (10, 16):
                    replicas.adopt_first() if step == 10 else replicas.adopt_consensus()
            assert replicas.stats.healed == rank
        return model[0].detach()

    optimizers = partial(torch.optim.SGD, lr=LR), InState, InGroups
    for expected, *others in run_processes(tmp_path, 2, lambda rank: [train(rank, each) for each in optimizers]):
        torch.testing.assert_close(others, [expected] * 2)


def test_an_ordinary_training_does_not_touch_its_parameters_between_exchanges(tmp_path):
    class Operations(TorchDispatchMode):
        count = 0

        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            self.count += 1
            return function(*args, **(kwargs or {}))

    def body(rank):
        model = nn.Linear(3, 1)
        model(torch.ones(3)).backward()
        optimizer, counts = torch.optim.AdamW(model.parameters()), []
        with Gossip(model, period=6) as gossip:
            for _ in range(11):
                with Operations() as operations, gossip.step():
                    optimizer.step()
                counts.append(operations.count)
        with Operations() as alone:
            optimizer.step()
        assert counts[7:] == [alone.count] * 4, "only the step after the first exchange looks whether it was kept"

    run_processes(tmp_path, 2, body)
