"""`adaptive_lr_scale` in custom loops: whose steps it scales, by how much, and what the script sees."""

import copy
import math
import time
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from helpers.forked_ranks import run_processes
from helpers.scaled_optimizers import in_threads
from helpers.waiting import LIMIT
from torch import nn, optim

from lightning_gossip import DiLoCo, ElasticGossipStrategy, Gossip, LocalSGD
from lightning_gossip.rules import adaptive_lr

LR = 0.01
RISE = adaptive_lr.RISE


@pytest.fixture(autouse=True)
def _whole_factor(request, monkeypatch):
    """Only the tests of the rise wait for it."""
    if "rise" not in request.node.originalname:
        monkeypatch.setattr(adaptive_lr, "RISE", 0)


def network():
    module = nn.Linear(4, 3)
    generator = torch.Generator().manual_seed(0)
    for parameter in module.parameters():
        nn.init.normal_(parameter, generator=generator)
    return module


@torch.enable_grad()
def backward(module, rank, step):
    """Each rank has its own targets."""
    module.zero_grad()
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(1000 * rank + step))
    loss = (module(x) - rank).square().mean()
    loss.backward()
    return loss


def trained(make_optimizer, steps=6, uses_closure=False, **options):
    """Return the weights of all ranks."""

    def body(rank, create):
        module = network()
        optimizer = make_optimizer(module.parameters())
        with create(module) as replicas:
            for step in range(steps):
                with replicas.step():
                    if uses_closure:
                        optimizer.step(partial(backward, module, rank, step))
                    else:
                        backward(module, rank, step)
                        optimizer.step()
        return nn.utils.parameters_to_vector(module.parameters()).detach()

    return torch.stack(in_threads(body, **options))


def first_step(replicas, module, optimizer):
    """Return the length of a step of Adam, whose gradient is 1 throughout, in units of the script's learning rate."""
    with replicas.step():
        before = module.bias.detach().clone()
        module.bias.grad = torch.ones_like(before)
        optimizer.step()
        return float((before - module.bias.detach()).mean()) / LR


class Clipped(optim.AdamW):
    def step(self, closure=None):
        loss = closure and closure()
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 0.5)
        super().step()
        return loss


def of_library(library, name):
    return lambda *args, **kwargs: getattr(pytest.importorskip(library), name)(*args, **kwargs)


COUPLED = {
    **{name: getattr(optim, name) for name in ("Adam", "Adamax", "NAdam", "RAdam", "RMSprop", "Adagrad")},
    "fused Adam": partial(optim.Adam, fused=True),
}
DECOUPLED = {
    "AdamW": optim.AdamW,
    "fused AdamW": partial(optim.AdamW, fused=True),
    "foreach AdamW": partial(optim.AdamW, foreach=True),
    "decoupled NAdam": partial(optim.NAdam, decoupled_weight_decay=True),
    "Adafactor": optim.Adafactor,
    "a subclass": Clipped,
    "transformers": partial(of_library("transformers.optimization", "Adafactor"), relative_step=False),
    "bitsandbytes": of_library("bitsandbytes.optim", "Adam8bit"),
    "bitsandbytes' AdamW": of_library("bitsandbytes.optim", "AdamW32bit"),
}


@pytest.mark.parametrize("uses_closure", [False, True])
@pytest.mark.parametrize("name", COUPLED | DECOUPLED)
def test_four_replicas_double_the_step_and_keep_the_weight_decay(name, uses_closure):
    kind = (COUPLED | DECOUPLED)[name]
    eps = kind([torch.zeros(1)], lr=LR).defaults["eps"]  # skips in this thread
    doubled = {"lr": 2 * LR, "eps": eps if isinstance(eps, tuple) else 2 * eps}
    train = partial(trained, uses_closure=uses_closure)
    by_hand = train(partial(kind, **doubled, weight_decay=0.5 if name in DECOUPLED else 1.0), adaptive_lr_scale=1)
    assert torch.equal(train(partial(kind, lr=LR, weight_decay=1.0)), by_hand)
    assert not torch.equal(train(partial(kind, lr=LR, weight_decay=1.0), adaptive_lr_scale=1), by_hand)


def test_decoupled_weight_decay_keeps_its_strength():
    def body(rank, create):
        module = network()
        optimizer = optim.AdamW(module.parameters(), LR, weight_decay=10)
        with create(module) as replicas, replicas.step():
            module.bias.grad = torch.zeros(3)
            optimizer.step()
        return module.bias.detach()

    torch.testing.assert_close(in_threads(body)[0], 0.9 * network().bias.detach())


def test_sparse_adam_is_scaled():
    optimizer = optim.SparseAdam([torch.zeros(1)])
    assert adaptive_lr.default_powers(optimizer, optimizer.param_groups[0]) == {"lr": 1, "eps": 1}


@pytest.mark.parametrize("options", [{}, {"adaptive_lr_scale": 2}], ids=str)
def test_adafactor_with_its_own_schedule_keeps_its_step_and_its_weight_decay(options, capsys):
    library = pytest.importorskip("transformers.optimization")

    def make(parameters):
        optimizer = library.Adafactor(parameters, weight_decay=1.0)
        library.AdafactorSchedule(optimizer)  # it writes a rate, which the optimizer does not read
        return optimizer

    assert torch.equal(trained(make, **options), trained(make, adaptive_lr_scale=1))
    assert capsys.readouterr().err.count("Adafactor finds its own learning rate, so its steps are not scaled.") == 1


class Adam(optim.SGD):
    """Only its name is that of an adaptive optimizer."""


@pytest.mark.parametrize("kind", [partial(optim.SGD, momentum=0.9), optim.ASGD, Adam], ids=repr)
def test_other_optimizers_do_not_change_by_a_bit(kind, capsys):
    make = partial(kind, lr=LR, weight_decay=0.1)
    assert torch.equal(trained(make), trained(make, adaptive_lr_scale=1))
    assert not capsys.readouterr().err


@pytest.mark.parametrize("fused", [False, True])
def test_a_rate_that_is_a_tensor_stays_that_tensor(fused):
    rate = torch.tensor(2**-6)
    made = []

    def make(parameters):
        made.append(optim.Adam([{"params": [p]} for p in parameters], rate, fused=fused))
        return made[-1]

    by_hand = trained(partial(optim.Adam, lr=2 * rate, eps=2e-8, fused=fused), adaptive_lr_scale=1)
    assert torch.equal(trained(make), by_hand)
    assert all(group["lr"] is rate for optimizer in made for group in optimizer.param_groups)
    assert rate == 2**-6


@pytest.mark.parametrize(
    ("kind", "options", "expected"),
    [
        (Gossip, {}, 2),
        (Gossip, {"ranks": 2}, math.sqrt(2)),
        (Gossip, {"asynchronous": True}, 2),
        (Gossip, {"outer_lr": 0.5}, 2),
        (Gossip, {"outer_momentum": 0.2}, 1.6),
        (Gossip, {"period": 8, "outer_momentum": 0.8}, 1),
        (Gossip, {"orthogonalize": True}, 1),
        (Gossip, {"orthogonalize": True, "adaptive_lr_scale": 3}, 3),
        (LocalSGD, {}, 2),
        (LocalSGD, {"period": "auto"}, 2),
        (LocalSGD, {"adaptive_lr_scale": 0.5}, 0.5),
        (DiLoCo, {}, 1.5),
        (DiLoCo, {"outer_momentum": 0.5}, 2),
        (DiLoCo, {"outer_lr": 0.7, "outer_momentum": 0.9}, 1),
    ],
    ids=str,
)
def test_gains_do_not_multiply_and_one_line_states_the_factor(kind, options, expected, capsys):
    def body(rank, create):
        module = network()
        with create(module) as replicas:
            return first_step(replicas, module, optim.Adam(module.parameters(), LR))

    for length in in_threads(body, kind=kind, **options):
        assert length == pytest.approx(expected, rel=1e-4)
    lines = capsys.readouterr().err.splitlines()
    line = f"Adam's steps are multiplied by {'' if 'adaptive_lr_scale' in options else 'up to '}{expected:.3g}"
    assert [line.partition(",")[0] for line in lines] == [line] * (expected != 1)


@pytest.mark.parametrize("uses_closure", [False, True])
def test_hooks_schedulers_and_closures_see_the_scripts_own_values(uses_closure):
    def body(rank, create):
        module, seen = network(), []
        optimizer = optim.AdamW(module.parameters(), 1.0, weight_decay=0.25)
        scheduler = optim.lr_scheduler.ExponentialLR(optimizer, 0.5)

        def look(*_):
            seen.append((optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["weight_decay"]))

        optimizer.register_step_pre_hook(look)
        optimizer.register_step_post_hook(look)
        optimizer.register_step_post_hook(lambda *_: scheduler.step())
        with create(module) as replicas:
            for step in range(3):
                with replicas.step():
                    backward(module, rank, step)
                    optimizer.step(look if uses_closure else None)
                seen.append(None)
                optimizer.register_step_pre_hook(look)
        return seen

    seen = in_threads(body)[0]
    for step in range(3):
        assert set(seen[: seen.index(None)]) == {(0.5**step, 0.25)}
        del seen[: seen.index(None) + 1]


def test_a_rate_that_a_pre_hook_sets_is_scaled():
    def make(parameters):
        optimizer = optim.Adam(parameters, 1.0)
        optimizer.register_step_pre_hook(lambda *_: optimizer.param_groups[0].update(lr=LR))
        return optimizer

    assert torch.equal(trained(make), trained(partial(optim.Adam, lr=2 * LR, eps=2e-8), adaptive_lr_scale=1))


def test_a_rate_that_changes_within_the_update_does_not_keep_the_factor(caplog):
    class Decaying(optim.Adam):
        def step(self):
            self.param_groups[0]["lr"] *= 0.9
            super().step()

    def make(parameters):
        made.append(Decaying(parameters, LR))
        return made[-1]

    made = []
    trained(make, steps=6)
    assert caplog.text.count("`lr` of Decaying was changed within `step()`") == 4
    assert [optimizer.param_groups[0]["lr"] for optimizer in made] == pytest.approx([LR * 0.9**6] * 4)


@pytest.mark.parametrize("caught", ["in the step", "after the step"])
def test_an_exception_in_an_update_leaves_the_scripts_values(caught):
    def body(rank, create):
        module = network()
        optimizer = optim.AdamW(module.parameters(), LR, weight_decay=0.0)
        own = copy.deepcopy(optimizer.state_dict()["param_groups"])
        with create(module) as replicas:
            module.bias.grad = torch.ones(3).to_sparse()
            with suppress(RuntimeError), replicas.step():
                with suppress(RuntimeError if caught == "in the step" else ()):
                    optimizer.step()
            assert not optimizer.state
            assert optimizer.state_dict()["param_groups"] == own
            return first_step(replicas, module, optimizer)

    assert in_threads(body, kind=LocalSGD) == pytest.approx([2] * 4, rel=1e-4)


@pytest.mark.parametrize("fused", [False, True])
def test_a_step_that_gradient_scaling_skips_changes_nothing(fused):
    def train(lr, eps=1e-8, **options):
        def body(rank, create):
            module, scaler = network(), torch.amp.GradScaler("cpu")
            optimizer = optim.Adam(module.parameters(), lr, eps=eps, fused=fused)
            with create(module) as replicas:
                for step in range(4):
                    with replicas.step():
                        optimizer.zero_grad()
                        loss = (module(torch.ones(4)) - rank).square().sum()
                        scaler.scale(loss * (math.inf if step == 1 else 1)).backward()
                        scaler.step(optimizer)
                        scaler.update()
                    assert optimizer.param_groups[0]["lr"] == lr
            assert optimizer.state[module.bias]["step"] == 3
            return module.weight.detach()

        return torch.stack(in_threads(body, **options))

    assert torch.equal(train(LR), train(2 * LR, 2e-8, adaptive_lr_scale=1))


def test_an_optimizer_of_a_ranks_own_tensors_is_not_scaled():
    """DDP would not average their gradients either."""

    def body(rank, create):
        module, outside = nn.Sequential(network(), network()), network()
        module._ddp_params_and_buffers_to_ignore = ["1.weight", "1.bias"]
        with create(module) as replicas:
            return [first_step(replicas, part, optim.Adam(part.parameters(), LR)) for part in (*module, outside)]

    assert in_threads(body, kind=LocalSGD)[0] == pytest.approx([2, 1, 1], rel=1e-4)


def test_after_the_run_the_optimizer_is_the_scripts_own():
    def body(rank, create):
        module = network()
        optimizer = optim.Adam(module.parameters(), LR)
        with create(module) as replicas:
            first_step(replicas, module, optimizer)
        before = module.bias.detach().clone()
        optimizer.step()
        return float((before - module.bias.detach()).mean()) / LR

    assert in_threads(body) == pytest.approx([1] * 4, rel=1e-4)


@pytest.mark.faults
def test_the_factor_follows_the_replicas_that_are_left():
    def body(rank, create):
        module = network()
        optimizer = optim.Adam(module.parameters(), LR)
        with suppress(InterruptedError), create(module) as replicas:
            lengths = [first_step(replicas, module, optimizer)]
            replicas.wait_for_all()
            if rank == 3:
                raise InterruptedError
            deadline = time.monotonic() + LIMIT
            while len(replicas.members) == 4 and time.monotonic() < deadline:
                replicas.wait_for_all()
            return [*lengths, first_step(replicas, module, optimizer)]

    for lengths in in_threads(body, min_replicas=2)[:3]:
        assert lengths == pytest.approx([2, math.sqrt(3)], rel=1e-4)


def lengths_of(make_optimizer, steps, kind=LocalSGD, **options):
    """Return the results of :func:`first_step` for several steps of rank 0."""

    def body(rank, create):
        module = network().double()
        optimizer = make_optimizer(module.parameters(), LR)
        with create(module) as replicas:
            return [first_step(replicas, module, optimizer) for _ in range(steps)]

    return in_threads(body, kind=kind, **options)[0]


def test_the_default_rises_and_a_resume_continues_the_rise():
    def body(rank, create, steps):
        module = network().double()
        optimizer = optim.Adam(module.parameters(), LR)
        with create(module) as replicas:
            if rank in states:
                replicas.load_state_dict(states[rank])
            lengths = [first_step(replicas, module, optimizer) for _ in range(steps)]
            states[rank] = replicas.state_dict()
        return lengths

    states = {}
    first, second = (in_threads(partial(body, steps=steps), kind=LocalSGD)[0] for steps in (30, RISE - 25))
    assert first + second == pytest.approx([1 + min(1, step / RISE) for step in range(RISE + 5)])


def test_a_given_number_does_not_rise_and_leaves_eps():
    assert lengths_of(partial(optim.Adam, eps=1.0), 2, adaptive_lr_scale=3) == pytest.approx([1.5, 1.5])


@pytest.mark.parametrize("kind", [optim.SGD, optim.ASGD, optim.Adam])
def test_a_given_number_applies_to_any_optimizer_and_keeps_the_weight_decay(kind):
    decay = 1.0 if kind is optim.Adam else 0.5  # Adam normalizes it with the gradient
    by_hand = trained(partial(kind, lr=2 * LR, weight_decay=decay), adaptive_lr_scale=1)
    assert torch.equal(trained(partial(kind, lr=LR, weight_decay=1.0), adaptive_lr_scale=2), by_hand)


class Signs(optim.Optimizer):
    """Steps by the gradient's sign, whatever its groups record."""

    def __init__(self, parameters, lr, **records):
        super().__init__(parameters, {"lr": lr, **records})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p.sub_(p.grad.sign(), alpha=group["lr"])


ADAMS = {"betas": (0.9, 0.99), "eps": 1e-8}
SCALED, UNKNOWN, OWN_RATE = "Signs's steps are multiplied by", "Signs is an unknown optimizer", "Signs finds its own"


@pytest.mark.parametrize(
    ("records", "line"),
    [
        (ADAMS, SCALED),
        (ADAMS | {"eps": 0}, SCALED),
        (ADAMS | {"weight_decay": 0.1, "weight_decouple": True}, SCALED),
        (ADAMS | {"weight_decay": 0.1}, UNKNOWN),
        (ADAMS | {"hessian_power": 1}, UNKNOWN),
        (ADAMS | {"d": 1e-6, "k": 0}, OWN_RATE),
        ({"ns_steps": 5}, SCALED),
        ({}, UNKNOWN),
    ],
    ids=str,
)
def test_the_records_of_an_unlisted_optimizer_decide_and_one_line_says_so(records, line, capsys):
    assert lengths_of(partial(Signs, **records), 1) == pytest.approx([2 if line == SCALED else 1])
    [printed] = capsys.readouterr().err.splitlines()
    assert printed.startswith(line)
    assert ("`adaptive_lr_scale=2`" in printed) == (line == UNKNOWN)
    assert lengths_of(partial(Signs, **records), 1, adaptive_lr_scale=2) == pytest.approx([2])


def test_each_class_of_optimizers_gets_one_line(capsys):
    def body(rank, create):
        module = network()
        with create(module) as replicas:
            for kind in (optim.Adam, optim.RMSprop, optim.Adam, optim.Rprop):
                first_step(replicas, module, kind(module.parameters(), LR))

    in_threads(body)
    assert [line.split()[0] for line in capsys.readouterr().err.splitlines()] == ["Adam's", "RMSprop's", "Rprop"]


def test_a_group_that_is_added_later_is_scaled():
    def body(rank, create):
        module = network()
        optimizer = optim.Adam([module.weight], LR)
        with create(module) as replicas:
            first_step(replicas, module, optimizer)
            optimizer.add_param_group({"params": [module.bias]})
            return first_step(replicas, module, optimizer)

    assert in_threads(body) == pytest.approx([2] * 4, rel=1e-4)


class Wrapper(optim.Optimizer):
    """Records what its inner optimizer does, and passes its rate on."""

    def __init__(self, parameters, lr):
        parameters = list(parameters)
        self.inner = optim.Adam(parameters, lr)
        super().__init__(parameters, self.inner.defaults)

    def step(self):
        self.inner.param_groups[0]["lr"] = self.param_groups[0]["lr"]
        self.inner.step()


@pytest.mark.parametrize("options", [{}, {"adaptive_lr_scale": 2}], ids=str)
def test_a_wrapper_and_its_inner_optimizer_get_the_factor_once(options, capsys):
    assert lengths_of(Wrapper, 2, **options) == pytest.approx([2, 2])
    assert [line.split()[0] for line in capsys.readouterr().err.splitlines()] == ["Adam's"]


class Syncs(optim.Optimizer):
    """Copies its settings to an optimizer of a part of its parameters and back, as ZeroRedundancyOptimizer does."""

    def __init__(self, parameters, lr):
        parameters = list(parameters)
        self.inner = optim.Adam(parameters[1:], lr)
        super().__init__(parameters, self.inner.defaults)

    def step(self, closure=None):
        [own], [inner] = self.param_groups, self.inner.param_groups
        inner.update({key: value for key, value in own.items() if key != "params"})
        self.inner.step(closure)
        own.update({key: value for key, value in inner.items() if key != "params"})


class Shares(optim.Optimizer):
    """Shows the groups of an optimizer that is none of its attributes."""

    def __init__(self, parameters, lr):
        inner = optim.Adam(parameters, lr)
        super().__init__(inner.param_groups, inner.defaults)
        self.named = [("adam", inner)]

    def step(self, closure=None):
        self.named[0][1].step(closure)


class KnownToItsInner(Wrapper):
    def __init__(self, parameters, lr):
        super().__init__(parameters, lr)
        self.inner.parent = self

    def step(self, closure=None):
        super().step()


class Forwards(optim.Optimizer):
    """Has no learning rate of its own."""

    def __init__(self, inner):
        super().__init__(inner.param_groups[0]["params"], {"rho": 0.05})
        self.inner = inner

    def step(self):
        self.inner.step()


@pytest.mark.parametrize("options", [{}, {"adaptive_lr_scale": 2}], ids=str)
def test_a_wrapper_without_a_learning_rate_leads_to_its_inner_optimizer(options, capsys):
    def make(parameters, lr):
        return Forwards(Forwards(optim.Adam(parameters, lr)))

    assert lengths_of(make, 2, **options) == pytest.approx([2, 2])
    assert [line.split()[0] for line in capsys.readouterr().err.splitlines()] == ["Adam's"]


def test_a_wrapper_of_sgd_is_not_called_unknown(capsys):
    assert lengths_of(lambda *arguments: Forwards(optim.SGD(*arguments)), 2) == pytest.approx([1, 1])
    assert not capsys.readouterr().err


class StepsItsSide(optim.Adam):
    def step(self):
        self.side.step()
        super().step()


@pytest.mark.parametrize("options", [{}, {"adaptive_lr_scale": 2}], ids=str)
@pytest.mark.parametrize("hold", [lambda side: side, Forwards], ids=["directly", "in a wrapper"])
@pytest.mark.parametrize("kind", [optim.Adam, StepsItsSide])
def test_an_optimizer_that_holds_another_of_its_size_keeps_the_factor(kind, hold, options):
    def make(parameters, lr):
        adam = kind(parameters, lr)
        adam.side = hold(optim.SGD([p.detach().clone() for p in adam.param_groups[0]["params"]], lr))
        return adam

    assert lengths_of(make, 2, **options) == pytest.approx([2, 2])


class Splits(optim.Optimizer):
    """Passes the rate of its one group on to an Adam for each parameter."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr} | ADAMS)
        self.inners = [optim.Adam([p], lr) for p in self.param_groups[0]["params"]]

    def step(self, closure=None):
        for inner in self.inners:
            inner.param_groups[0]["lr"] = self.param_groups[0]["lr"]
            inner.step()


class HasAuxiliaryAdam(optim.Optimizer):
    """Updates the weight itself, and leaves the bias to an Adam whose group it shows, as some versions of Muon do."""

    def __init__(self, parameters, lr, hold):
        weight, bias = parameters
        adam = optim.Adam([bias], lr)
        super().__init__([{"params": [weight], "lr": lr, "ns_steps": 5}, adam.param_groups[0]], {})
        self.held = hold(adam)
        self.step_adam = lambda: adam.step()

    def step(self):
        self.step_adam()


@pytest.mark.parametrize("hold", [lambda adam: adam, lambda adam: None], ids=["in an attribute", "out of sight"])
def test_an_inner_optimizer_gets_the_factor_beside_a_group_that_its_wrapper_updates(hold):
    assert lengths_of(partial(HasAuxiliaryAdam, hold=hold), 3) == pytest.approx([2, 2, 2])


class NotesItsRate(optim.Optimizer):
    """A schedule within ``step``, which starts from the rate that it finds in its first one."""

    def __init__(self, parameters, lr):
        self.inner = optim.Adam(parameters, lr)
        super().__init__(self.inner.param_groups, self.inner.defaults)

    def step(self):
        self.param_groups[0]["lr"] = vars(self).setdefault("base", self.param_groups[0]["lr"])
        self.inner.step()


class HoldsAList(NotesItsRate):
    def __init__(self, parameters, lr):
        super().__init__(parameters, lr)
        self.optimizers = [vars(self).pop("inner")]

    def __getattr__(self, name):
        return self.optimizers[0] if name == "inner" else object.__getattribute__(self, name)


@pytest.mark.parametrize("wrapper", [NotesItsRate, HoldsAList])
@pytest.mark.parametrize("options", [{}, {"adaptive_lr_scale": 2}], ids=str)
def test_a_wrapper_does_not_see_the_factor_in_its_first_step(options, wrapper):
    assert lengths_of(wrapper, 3, **options) == pytest.approx([2, 2, 2])


class Observes(optim.Optimizer):
    """Has no learning rate, as an optimizer that keeps an average of the weights."""

    def __init__(self, parameters):
        super().__init__(parameters, {"decay": 0.99})

    def step(self):
        pass


class HasObserver(optim.Adam):
    def __init__(self, parameters, lr):
        super().__init__(parameters, lr)
        self.observer = Observes(self.param_groups[0]["params"])

    def step(self, closure=None):
        super().step(closure)
        self.observer.step()


@pytest.mark.parametrize("options", [{}, {"adaptive_lr_scale": 2}], ids=["default", "given"])
@pytest.mark.parametrize("closure", [None, list], ids=["without a closure", "with one"])
@pytest.mark.parametrize("kind", [Syncs, Shares, Splits, KnownToItsInner, HasObserver])
def test_an_optimizer_that_steps_within_another_gets_the_factor_once(kind, closure, options):
    def body(rank, create):
        module = network()
        optimizer = kind(module.parameters(), LR)
        calling = SimpleNamespace(step=partial(optimizer.step, closure))
        with create(module) as replicas:
            return [first_step(replicas, module, calling) for _ in range(3)], optimizer.param_groups[0]["lr"]

    for lengths, rate in in_threads(body, kind=LocalSGD, **options):
        assert lengths == pytest.approx([2] * 3, rel=1e-4)
        assert rate == LR


def test_an_optimizer_of_wider_copies_is_scaled():
    def body(rank, create):
        module = network().bfloat16()
        copies = nn.ParameterDict({name: p.detach().float() for name, p in module.named_parameters()})
        with create(module) as replicas:
            return first_step(replicas, copies, optim.Adam(copies.values(), LR))

    assert in_threads(body, kind=LocalSGD) == pytest.approx([2] * 4, rel=1e-4)


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.parametrize("uses_closure", [False, True])
def test_a_compiled_step_has_one_graph_and_no_rise(tmp_path, uses_closure):
    def body(rank):
        def backend(graph, inputs):
            graphs.append(graph)
            return graph

        module, graphs = network(), []
        optimizer = optim.AdamW(module.parameters(), LR, weight_decay=0.0)
        compiled = torch.compile(optimizer.step, backend=backend)
        stepper = SimpleNamespace(step=partial(compiled, lambda: None) if uses_closure else compiled)
        with LocalSGD(module) as replicas:
            lengths = [first_step(replicas, module, stepper) for _ in range(12)]
        return len(graphs), lengths, optimizer.param_groups[0]["lr"]

    for graphs, lengths, rate in run_processes(tmp_path, 2, body):
        assert (graphs, rate) == (1, LR)
        assert lengths == pytest.approx([math.sqrt(2)] * 12, rel=1e-3)


@pytest.mark.parametrize("value", [0, -1, None, True, "sqrt", math.nan, math.inf])
def test_an_invalid_factor_is_refused(value):
    message = f"`adaptive_lr_scale` must be 'auto' or a number above 0, got {value!r}"
    with pytest.raises(ValueError, match=message):
        ElasticGossipStrategy(adaptive_lr_scale=value)
    with pytest.raises(ValueError, match=message):
        LocalSGD(network(), adaptive_lr_scale=value)
