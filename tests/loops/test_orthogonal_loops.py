"""`orthogonalize` in plain loops, whose ranks are threads, against a replay that sums the optimizer's updates."""

import copy
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from helpers.on_device import counts, device, needs_mock_gpu, on_device, take_peak
from helpers.orthogonal_reference import LR, correction, initial, replay, target
from helpers.waiting import LIMIT, TIMEOUT
from torch import nn
from torch.distributed import HashStore
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.shared import mock_gpu
from benchmarks.shared.mock_gpu import tracer
from lightning_gossip import DiLoCo, DownpourStrategy, Gossip, LocalSGD, NotFinite
from lightning_gossip.replica.checks.overwrites import ReturnCheck
from lightning_gossip.replica.origins import Origins
from lightning_gossip.rules.orthogonal import is_due

pytestmark = pytest.mark.filterwarnings("ignore:.*trains a single rank")


class Loop:
    """One rank, which pulls its weights towards a new target in each step.

    With ``overlap``, the rule is due one step before a round, so that tests can tell their effects apart.
    """

    def __init__(self, kind=LocalSGD, rank=0, world_size=1, store=None, model=None, **options):
        self.rank = rank
        self.model = model or nn.ParameterDict({"weight": torch.tensor(initial())})
        self.optimizer = torch.optim.SGD([self.model.weight], LR)
        options = {"orthogonalize": 3, "period": 100 * 16, "overlap": True, "timeout": TIMEOUT} | options
        self.replicas = kind(
            self.model, store=store or HashStore(), rank=rank, world_size=world_size, min_replicas=1, **options
        )

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self.replicas.__exit__(*error)

    @property
    def values(self):
        return self.model.weight.detach().cpu().double().numpy().copy()

    def train(self, steps, mask=1):
        weight = self.model.weight
        for _ in range(steps):
            with self.replicas.step():
                weight.grad = mask * (weight.detach() - torch.tensor(target(self.rank, self.replicas.steps)).to(weight))
                self.optimizer.step()
        return self.values


def on_two_ranks(body, kind, **options):
    store = HashStore()

    def run(rank):
        with Loop(kind, rank, 2, store, **options) as loop:
            return body(loop)

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(run, range(2), timeout=2 * LIMIT))


def descend(weight, steps):
    for step in steps:
        weight = weight - LR * (weight - target(0, step))
    return weight


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize(
    ("kind", "period", "delay"), [(Gossip, 1, 0), (Gossip, 8, 3), (LocalSGD, 8, 0), (LocalSGD, 16, 15)]
)
def test_ranks_equal_the_replay_also_with_validations(kind, period, delay, overlap, caplog):
    def body(loop):
        for _ in range(5):
            loop.train(10)
            with loop.replicas.consensus():
                pass
        return loop.values

    found = on_two_ranks(body, kind, period=period, delay=delay, overlap=overlap, orthogonalize=True)
    np.testing.assert_allclose(found, replay(50, period, delay, gain=2 * 2**0.5, overlap=overlap), atol=1e-11)
    assert "orthogonalize" not in caplog.text


@pytest.mark.parametrize("order", [{"delay": 3}, {"overlap": False}], ids=str)
@pytest.mark.parametrize("kind", [Gossip, DiLoCo])
def test_a_resume_with_compression_is_exact(kind, order):
    def whole(loop):
        loop.train(25)
        saved = copy.deepcopy(loop.model.state_dict()), loop.replicas.state_dict()
        return saved, loop.train(15)

    def resumed(loop):
        loop.model.load_state_dict(saved[loop.rank][0])
        loop.replicas.load_state_dict(saved[loop.rank][1])
        return loop.train(15)

    options = {"period": 4, "wire_dtype": "int4"} | order
    saved, expected = zip(*on_two_ranks(whole, kind, **options), strict=True)
    np.testing.assert_array_equal(on_two_ranks(resumed, kind, **options), expected)


def matrices(**to):
    """Matrices of which several have one shape, and one is split into blocks."""
    shapes = {"weight": (6, 4, 3, 3), "a": (6, 4, 3, 3), "bias": (6,), "c": (9, 7), "d": (9, 7), "wide": (2, 4100)}
    generator = torch.Generator().manual_seed(0)
    return nn.ParameterDict({name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}).to(**to)


MOVES = {
    "plain": (Gossip, {"alpha": 0.3}),
    "step first": (Gossip, {"alpha": 0.3, "overlap": False}),
    "int8": (Gossip, {"wire_dtype": "int8", "delay": 1}),
    "int4": (Gossip, {"wire_dtype": "int4", "delay": 3}),
    "outer step": (Gossip, {"outer_momentum": 0.5}),
    "rounds": (DiLoCo, {"delay": 1}),
}
BLOCKING = {"blocking rounds": (DiLoCo, {"overlap": False})}
"""These set the weights to the global parameters, so the origins follow in passes of their own."""


def check_moves(case, layout, where=lambda: "cpu"):
    """Compare θ − origin with the sum of Adam's updates, half of which are zero on each rank."""
    store, (kind, options) = HashStore(), (MOVES | BLOCKING)[case]

    def run(rank):
        model = matrices(device=where(), memory_format=layout)
        optimizer, updates = torch.optim.Adam(model.parameters(), 0.01), dict.fromkeys(model, 0)
        for p in model.values():
            p.grad = ((-1) ** rank * p.detach()).relu()
        with Loop(kind, rank, 2, store, model, period=4, **options) as loop:
            for _ in range(12):
                with loop.replicas.step(), torch.no_grad():
                    before = {name: p.clone() for name, p in model.items()}
                    optimizer.step()
                    updates = {name: updates[name] + (p - before[name]).cpu() for name, p in model.items()}
            origins = loop.replicas.state_dict()["orthogonalizer"]["origins"]
            assert len(origins) == 5
            for name, origin in origins.items():
                assert not torch.equal(origin, matrices()[name])
                torch.testing.assert_close(found := model[name].detach().cpu() - origin, updates[name])
                assert torch.equal(found == 0, updates[name] == 0)

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(run, range(2), timeout=2 * LIMIT))


@pytest.mark.parametrize("case", MOVES)
@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last], ids=str)
def test_a_move_reaches_the_origins_without_another_pass(case, layout, monkeypatch):
    monkeypatch.delattr(Origins, "add")
    check_moves(case, layout)


def test_a_blocking_round_reaches_the_origins():
    check_moves("blocking rounds", torch.contiguous_format)


@pytest.mark.long
@pytest.mark.device
@pytest.mark.parametrize("case", MOVES | BLOCKING)
def test_a_move_reaches_the_origins_from_a_device(case):
    on_device(lambda: [check_moves(case, layout, device) for layout in (torch.contiguous_format, torch.channels_last)])


def test_blocks_of_one_shape_are_corrected_and_damped_independently():
    model = nn.ParameterDict({name: torch.tensor(initial()) for name in ("steady", "weight", "zero")})
    model.steady.grad, model.zero.grad = torch.tensor(1e3 * target(1, 1)), torch.zeros_like(model.zero)
    with Loop(model=model) as loop:
        loop.optimizer.add_param_group({"params": [model.steady, model.zero]})
        np.testing.assert_allclose(loop.train(100), replay(100, 1000, replicas=1)[0], atol=1e-10)
        dampings = loop.replicas.state_dict()["orthogonalizer"]["damping"]
    assert [damping[0] == 1 for damping in dampings.values()] == [True, False, True]
    np.testing.assert_array_equal(model.zero.detach(), initial())


def test_the_rule_notices_a_divergence_without_an_exchange(caplog):
    with Loop() as loop:
        loop.train(15, mask=torch.inf)
        assert "This replica has diverged by step 15" in caplog.text
        loop.model.load_state_dict({"weight": torch.tensor(initial())})


@pytest.mark.long
@pytest.mark.device
@needs_mock_gpu
def test_a_device_is_not_awaited_for_a_move_and_corrects_equal_blocks_together(monkeypatch):
    monkeypatch.setattr(ReturnCheck, "before_exchange", lambda self: None)  # it samples the first few exchanges

    def calls(orthogonalize):
        model = nn.ParameterDict({name: torch.ones(8, 8) for name in ("weight", *map(str, range(30)))}).to(device())
        optimizer = torch.optim.SGD(model.parameters(), LR, momentum=0.9, foreach=True)
        for p in model.values():
            p.grad = torch.ones_like(p)
        with Loop(model=model, period=4, orthogonalize=orthogonalize) as loop:
            for _ in range(15):
                before = counts["training"].copy()
                with loop.replicas.step():
                    optimizer.step()
                yield counts["training"] - before

    def added():
        mock_gpu.set_memory(0)  # the origins stay on the host
        return [dict(on - off) for on, off in zip(list(calls(3)), list(calls(False)), strict=True)]

    _, *between, due = on_device(added)
    assert not any("waits" in step for step in between)
    assert max(step["kernels"] for step in between) < 30, "the samples of all parameters share their kernels"
    assert max(step.get("copies", 0) for step in between) == 2
    assert 15 < due["kernels"] + due["copies"] < 100


def test_elements_that_only_an_exchange_moves_get_no_correction():
    mask = torch.tensor(initial() > 0)

    def body(loop):
        return loop.train(14, mask if loop.rank else 1), loop.train(1, mask)

    before, after = on_two_ranks(body, Gossip, period=4)[1]
    assert (before != initial()).all()
    np.testing.assert_array_equal(before != after, mask)


@pytest.mark.parametrize("how", ["load_state_dict", "data", "before validation", "in validation", "after resume"])
def test_loaded_weights_are_not_part_of_the_update(how, caplog):
    loaded = 5 - initial()
    with Loop() as loop:
        loop.train(5)
        if how == "after resume":
            loop.replicas.load_state_dict(loop.replicas.state_dict())
        if how == "data":
            loop.model.weight.data = torch.tensor(loaded)
        elif how != "in validation":
            loop.model.load_state_dict({"weight": torch.tensor(loaded)})
        if "validation" in how:
            with loop.replicas.consensus():
                loop.model.weight.data.copy_(torch.tensor(loaded))
        found = loop.train(10)
    plain = descend(loaded, range(6, 16))
    np.testing.assert_allclose(found, plain + correction(plain - loaded, 3, 16), atol=1e-11)
    assert "'weight' was changed between two steps" in caplog.text


def test_a_checkpoint_without_the_rule_can_continue_with_it():
    with Loop(orthogonalize=False) as before:
        start, state = before.train(5), before.replicas.state_dict()
    with Loop(model=before.model) as loop:
        loop.replicas.load_state_dict(state)
        plain = descend(start, range(6, 16))
        np.testing.assert_allclose(loop.train(10), plain + correction(plain - start, 3, 16), atol=1e-11)


def test_the_state_is_one_copy_of_the_matrices_that_optimizers_train():
    model = nn.ParameterDict({name: torch.tensor(initial()) for name in ("weight", "frozen", "teacher")})
    model.frozen.requires_grad_(False)
    with Loop(model=model) as loop:
        loop.optimizer.add_param_group({"params": [model.frozen]})
        loop.train(16)
        assert loop.replicas.state_dict()["orthogonalizer"]["origins"].keys() == {"weight"}
        model.frozen.requires_grad_(True)
        loop.train(16)
        assert loop.replicas.state_dict()["orthogonalizer"]["origins"].keys() == {"weight", "frozen"}


def test_ordinary_steps_read_only_a_sample_and_wait_for_no_value():
    class Forbidding(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **kwargs or {})
            assert function != torch.ops.aten._local_scalar_dense.default
            assert not isinstance(result, torch.Tensor) or result.numel() <= 128, function
            return result

    with Loop() as loop:
        loop.train(16)
        for _ in range(14):
            with Forbidding(), loop.replicas.step():
                pass
        assert loop.replicas.steps == 30


def test_autocast_and_memory_format_do_not_change_the_result():
    model = nn.ParameterDict({"weight": torch.tensor(initial()).float()}).to(memory_format=torch.channels_last)
    with Loop(model=model) as loop, torch.autocast("cpu"):
        np.testing.assert_allclose(loop.train(32), replay(32, 100, replicas=1)[0], atol=2e-5)


def test_float32_copies_of_bfloat16_weights_follow_the_rule():
    model = nn.ParameterDict({"weight": torch.tensor(initial()).bfloat16()})
    master = model.weight.detach().float()
    optimizer = torch.optim.SGD([master], LR)
    with Loop(model=model, orthogonalize=20) as loop:
        for step in range(1, 18):
            with loop.replicas.step(), torch.no_grad():
                master.grad = master - torch.tensor(target(0, step)).float()
                optimizer.step()
                model.weight.copy_(master)
    np.testing.assert_allclose(loop.values, replay(17, 100, gain=20, replicas=1)[0], atol=0.05)


def test_a_divergence_names_the_rule():
    advice = "is not finite .* `orthogonalize` is a likely cause: set it to a gain below 3,"
    with pytest.raises(NotFinite, match=advice), Loop(period=4, nonfinite="error") as loop:
        loop.train(5, mask=torch.inf)


def test_a_healed_replica_forgets_its_update(caplog):
    with Loop(period=8) as loop:
        np.testing.assert_array_equal(loop.train(8, mask=torch.inf), initial())
        plain = descend(initial(), range(9, 16))
        np.testing.assert_allclose(loop.train(7), plain + correction(plain - initial(), 3, 16), atol=1e-11)
    assert "`orthogonalize` is a likely cause" in caplog.text


@pytest.mark.parametrize("value", [0, -1.0, float("nan"), float("inf"), "yes", None])
def test_an_invalid_gain_raises(value):
    with pytest.raises(ValueError, match=f"`orthogonalize` must be True, False or a gain above 0, got {value!r}"):
        Loop(orthogonalize=value)


def test_asynchronous_gossip_raises():
    with pytest.raises(ValueError, match="`orthogonalize` must be False with asynchronous gossip"):
        Loop(Gossip, asynchronous=True)


@pytest.mark.parametrize(("n_push", "steps"), [(1, [5, 10, 15, 20]), (5, [5, 10, 15, 20]), (8, [8, 16]), (64, [16])])
def test_downpour_applies_the_rule_to_each_push_within_limits(n_push, steps):
    timing = DownpourStrategy(n_push=n_push, reduction="mean", orthogonalize=True).scheme.orthogonalize_timing()
    assert [step for step in range(1, 21) if is_due(step, **timing)] == steps


def test_downpours_sum_raises():
    with pytest.raises(ValueError, match=r'`orthogonalize` must be False with .* Downpour with `reduction="mean"`'):
        DownpourStrategy(reduction="sum", orthogonalize=True)


@pytest.mark.long
@pytest.mark.device
def test_a_device_corrects_each_block_with_memory_that_does_not_grow():
    def peak(blocks):
        update = torch.randn(4, 4096 * blocks, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
        model = nn.ParameterDict({"weight": torch.zeros_like(update).to(device())})
        model.weight.grad = (-update / LR / 15).to(device())
        with Loop(model=model) as loop:
            for _ in range(15):
                take_peak()
                resident = take_peak()
                with loop.replicas.step():
                    loop.optimizer.step()
            extra = take_peak() - resident
        expected = [block + correction(block, 3, 16) for block in np.hsplit(update.numpy(), blocks)]
        np.testing.assert_allclose(loop.values, np.hstack(expected), atol=1e-11)
        return extra

    small, large = on_device(lambda: (peak(2), peak(12)), timeout=2 * LIMIT)
    assert 0 < large <= 1.05 * small


@pytest.mark.long
@pytest.mark.device
@pytest.mark.parametrize("shape", [(32, 32), (4, 16, 4, 4)], ids=str)
def test_stacks_of_blocks_leave_a_device_room_for_mixing(shape):
    """With the real chunks, 44 bytes per element of a chunk are 44 of the documented 64 MB."""

    def extra():
        model = nn.ParameterDict({name: torch.ones(shape) for name in ("weight", *map(str, range(40)))}).to(device())
        with Loop(model=model) as loop:
            for _ in range(31):  # to the second correction: in the first, cuBLAS allocates its workspace
                take_peak()
                resident = take_peak()
                with loop.replicas.step():
                    pass
            return take_peak() - resident

    assert 20 < on_device(extra, piece=2**13) / 2**13 < 44


def test_a_damped_run_equals_the_replay_also_across_a_resume():
    with Loop() as before:
        before.train(100)
        state = before.replicas.state_dict()
    assert all(damping[0] < 0.6 for damping in state["orthogonalizer"]["damping"].values())
    with Loop(model=before.model) as loop:
        loop.replicas.load_state_dict(state)
        np.testing.assert_allclose(loop.train(100), replay(200, 1000, replicas=1)[0], atol=1e-10)


def final_loss(orthogonalize, **settings):
    """Train the README's model with two outputs, and noise that limits the loss to 0.01."""
    torch.manual_seed(0)
    model, x = nn.Linear(8, 2), torch.randn(600, 16, 8)
    y = x @ torch.randn(8, 2) + 0.1 * torch.randn(600, 16, 2)
    optimizer = torch.optim.SGD(model.parameters(), **settings)
    with Loop(model=model, period=8, orthogonalize=orthogonalize) as loop:
        for inputs, targets in zip(x, y, strict=True):
            with loop.replicas.step():
                optimizer.zero_grad()
                nn.functional.mse_loss(model(inputs), targets).backward()
                optimizer.step()
    return nn.functional.mse_loss(model(x), y).item()


def test_the_rule_backs_off_if_the_optimizer_converges_by_itself():
    assert final_loss(4, lr=0.1) < 0.012


@pytest.mark.long
def test_heavy_momentum_weakens_the_rule_with_a_warning(caplog):
    settings = {"lr": 0.01, "momentum": 0.99, "nesterov": True}
    assert final_loss(4, **settings) < 1.5 * final_loss(False, **settings)
    assert caplog.text.count("would overshoot with the optimizer's momentum of 0.99") == 1


@pytest.mark.long
@pytest.mark.device
@needs_mock_gpu
def test_the_copy_crosses_to_or_from_the_device_six_times_in_two_periods():
    def copies(orthogonalize):
        model, sizes, transfer = nn.ParameterDict({"weight": torch.zeros(64, 4096).to(device())}), [], tracer.transfer
        with Loop(model=model, period=8, orthogonalize=orthogonalize) as loop:
            for step in range(32):
                if step == 16:
                    tracer.transfer = lambda target, *rest: sizes.append(target.nbytes) or transfer(target, *rest)
                with loop.replicas.step():
                    pass
            tracer.transfer = transfer
        return sum(sizes) / model.weight.nbytes

    assert on_device(lambda: copies(3) - copies(False), piece=2**17) == pytest.approx(6, abs=0.05)
