"""Buffers that training changes follow rank 0 during training, as under DDP."""

import time
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from threading import Barrier, Event

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.forked_ranks import run_processes
from helpers.on_device import Accelerator, on_device
from helpers.schemes import SCHEMES, strategy_of
from helpers.slow_ranks import steps_lasting
from helpers.waiting import LIMIT, LOST_AFTER, TIMEOUT
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.distributed import HashStore, PrefixStore
from torch.nn.utils import parametrizations
from torch.utils.data import DataLoader

from lightning_gossip import Gossip, LocalSGD
from lightning_gossip.coordination.bulletin import Bulletin
from lightning_gossip.exchange.buffer_history import BufferHistory
from lightning_gossip.rules import sync_interval

INTERVAL = 8


class Standardize(nn.Module):
    """Standardizes its input with running statistics, also in training."""

    def __init__(self, momentum):
        super().__init__()
        self.momentum = momentum
        self.register_buffer("mean", torch.zeros(1))
        self.register_buffer("running_var", torch.ones(1))

    def forward(self, x):
        standardized = (x - self.mean) / self.running_var.sqrt()
        if self.training:
            self.mean.data.lerp_(x.mean(), self.momentum)  # leaves the tensor's version as it is
            self.running_var = self.running_var.lerp(x.var(), self.momentum)
        return standardized


def batch_of(rank, step):
    """Return inputs with a mean of -1 on rank 0 and of 1 on the others."""
    generator = torch.Generator().manual_seed(1000 * rank + step)
    return torch.randn(64, 1, generator=generator) + (1 if rank else -1)


class Identity(pl.LightningModule):
    """Learns to undo the standardization, which needs the same statistics on all ranks."""

    has_own_data = True

    def __init__(self, batches=(60, 60), momentum=0.1):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(Standardize(momentum), nn.Linear(1, 1))
        self.batches = batches

    def train_dataloader(self):
        rank = self.global_rank
        return DataLoader([batch_of(rank, step) for step in range(self.batches[rank])], batch_size=None)

    def training_step(self, x):
        return (self.net(x) - x).square().mean()

    def on_train_batch_end(self, *_):
        recorded(self).setdefault("means", []).append(self.net[0].mean.item())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.03)


def train(folder, strategy, module=None, max_epochs=2, **arguments):
    folder.mkdir(exist_ok=True)
    module = module or Identity()
    ranks = fit(folder, module, strategy, max_epochs=max_epochs, use_distributed_sampler=False, **arguments)
    x = torch.cat([batch_of(0, 999), batch_of(1, 999)])
    return (module.net.eval()(x) - x).square().mean().item(), ranks


@pytest.mark.forks
@pytest.mark.cases("elastic", "downpour")
@pytest.mark.parametrize(
    "name", ["ddp", "elastic", "pull", "asynchronous", "local sgd", "local sgd, auto", "diloco", "downpour"]
)
def test_a_layer_with_its_own_statistics_learns_as_under_ddp(tmp_path, name, monkeypatch):
    options = {"load_balancing": False} | ({"reduction": "mean"} if name == "downpour" else {})
    options |= {"outer_momentum": 0.5} if name == "diloco" else {}
    strategy = DDPStrategy(start_method="fork") if name == "ddp" else strategy_of(name, **options)
    monkeypatch.setattr(sync_interval, "seconds_between_rounds", lambda *_: 0)  # copies follow the rounds
    with steps_lasting(1, 1):  # a rank that runs ahead of rank 0 finds no new copy
        loss, _ = train(tmp_path, strategy, Identity(momentum=0.01), max_epochs=8)
    assert loss < (0.1 if "auto" in name else 0.03)  # there, the node's load decides how many steps a round takes


@pytest.mark.forks
@pytest.mark.long
def test_statistics_that_forget_within_an_interval_lie_between_ddps_and_each_ranks_own(tmp_path):
    """The limit that docs/differences.md states: between two copies, they move toward the rank's own data."""
    unshared = Identity()
    unshared._ddp_params_and_buffers_to_ignore = ["net.0.mean", "net.0.running_var"]
    ddp, _ = train(tmp_path, DDPStrategy(start_method="fork"), max_epochs=4)
    followed, _ = train(tmp_path, strategy_of("elastic"), max_epochs=4)
    own, _ = train(tmp_path, strategy_of("elastic"), unshared, max_epochs=4)
    assert [ddp, followed, own] == pytest.approx([0.003, 0.12, 0.83], abs=0.01)


@pytest.mark.forks
@pytest.mark.cases("elastic-batches0")
@pytest.mark.parametrize("batches", [(20, 50), (50, 20)])
@pytest.mark.parametrize("name", ["elastic", "local sgd"])
def test_a_rank_may_run_out_of_data(tmp_path, name, batches):
    _, ranks = train(tmp_path, strategy_of(name), Identity(batches))
    assert [len(rank["means"]) for rank in ranks] == [2 * count for count in batches]
    assert ranks[1]["means"][2 * INTERVAL] < 0


@pytest.mark.forks
@pytest.mark.cases("elastic-1")
@pytest.mark.parametrize("accumulation", [1, 2])
@pytest.mark.parametrize("name", ["elastic", "diloco, delay"])
def test_a_resumed_fit_has_the_same_bits(tmp_path, name, accumulation):
    def run(folder, epochs, path=None):
        saves = ModelCheckpoint(folder, filename="last", enable_version_counter=False)
        options = {"callbacks": [saves], "enable_checkpointing": True, "accumulate_grad_batches": accumulation}
        return train(folder, strategy_of(name), Identity((26, 26)), epochs, ckpt_path=path, **options)[1]

    whole = run(tmp_path / "whole", 2)
    run(tmp_path / "parts", 1)
    for unbroken, resumed in zip(whole, run(tmp_path / "parts", 2, tmp_path / "parts/last.ckpt"), strict=True):
        assert resumed["means"] == unbroken["means"][26:]
        torch.testing.assert_close(resumed["state"], unbroken["state"], rtol=0, atol=0)
    assert min(whole[1]["means"][26:]) < -0.5


@pytest.mark.forks
@pytest.mark.long
def test_replicas_of_two_ranks_follow_rank_0(tmp_path):
    strategy = strategy_of("elastic", replica_size=2)
    _, ranks = train(tmp_path, strategy, Identity((20,) * 4), max_epochs=1, devices=4)
    assert all(rank["means"][2 * INTERVAL] < 0 for rank in ranks)


@pytest.mark.device
@pytest.mark.long
def test_buffers_on_a_device_follow_rank_0(tmp_path):
    def script():
        return train(tmp_path, strategy_of("elastic"), Identity((20, 20)), max_epochs=1, accelerator=Accelerator())[1]

    assert on_device(script)[1]["means"][2 * INTERVAL] < 0


class Clusters(Identity):
    """Writes the centers of an epoch when it starts, from this rank's own data."""

    def __init__(self):
        super().__init__((20, 20))
        self.register_buffer("centers", torch.zeros(2))

    def on_train_epoch_start(self):
        self.centers[0] = self.current_epoch
        self.centers[1] = 10.5 * self.global_rank * (-1) ** self.current_epoch + 0.1 * self.current_epoch

    def training_step(self, x):
        if self.global_rank == 0:
            time.sleep(0.002)  # rank 1 reads before rank 0 has posted in this epoch
        recorded(self).setdefault("epochs", []).append((self.current_epoch, int(self.centers[0])))
        return super().training_step(x)


@pytest.mark.forks
@pytest.mark.cases("downpour")
@pytest.mark.parametrize("name", ["ddp", "elastic", "diloco", "asynchronous", "local sgd, auto", "downpour"])
def test_no_step_uses_what_a_hook_wrote_for_an_earlier_epoch(tmp_path, name):
    strategy = DDPStrategy(start_method="fork") if name == "ddp" else strategy_of(name)
    _, ranks = train(tmp_path, strategy, Clusters(), max_epochs=5)
    assert all(epoch == used for rank in ranks for epoch, used in rank["epochs"])


@pytest.mark.forks
@pytest.mark.cases("elastic-on_train_epoch_start")
@pytest.mark.parametrize("hook", ["on_train_epoch_start", "on_train_start"])
@pytest.mark.parametrize("name", ["ddp", "elastic", "local sgd"])
def test_what_rank_0_alone_writes_in_a_hook_arrives_within_two_intervals(tmp_path, name, hook):
    class Calibrated(Linear):
        def __init__(self):
            super().__init__()
            self.register_buffer("epoch", torch.tensor(-1))

        def write(self):
            if self.global_rank == 0:
                self.epoch.fill_(self.current_epoch)

        def training_step(self, batch, batch_idx):
            if self.epoch != (0 if hook == "on_train_start" else self.current_epoch):
                recorded(self).setdefault("stale", []).append(batch_idx)
            return super().training_step(batch, batch_idx)

    setattr(Calibrated, hook, Calibrated.write)
    strategy = DDPStrategy(start_method="fork") if name == "ddp" else strategy_of(name)
    _, second = fit(tmp_path, Calibrated(), strategy, train=DataLoader(regression(100)), max_epochs=2)
    assert max(second.get("stale", [0])) < 2 * INTERVAL


class Loop:
    """A custom loop, in which ``change(module, rank, step)`` changes buffers.

    Attributes:
        seen: by step, the buffers with which it began.
    """

    def __init__(self, rank, create, buffers, change):
        self.rank, self.change, self.seen = rank, change, {}
        self.module = nn.Linear(1, 1)
        for name, value in deepcopy(buffers).items():
            (self.module.add_module if isinstance(value, nn.Module) else self.module.register_buffer)(name, value)
        self.optimizer = torch.optim.SGD(self.module.parameters(), 0.1)
        self.replicas = create(self.module)

    def train(self, steps):
        for _ in range(steps):
            with self.replicas.step():
                step = self.replicas.steps
                self.seen[step] = {name: buffer.clone() for name, buffer in self.module.named_buffers()}
                self.optimizer.zero_grad()
                self.module(torch.ones(1)).backward()
                self.optimizer.step()
                if step > 1:  # all ranks copy what the first step changes
                    self.change(self.module, self.rank, step)
        return self.seen


def in_threads(buffers, change, body, kind=Gossip, size=2, **options):
    store = HashStore()
    options |= {"world_size": size, "store": store, "min_replicas": 1, "timeout": TIMEOUT, "lost_after": LOST_AFTER}

    def run(rank):
        loop = Loop(rank, lambda module: kind(module, rank=rank, **options), buffers, change)
        try:
            with loop.replicas:
                return body(loop)
        except Leaves:
            return loop.seen

    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(run, range(size), timeout=LIMIT))


class Leaves(Exception):
    pass


def drift(module, rank, step):
    module.value += (rank + 1) / 64


VALUE = {"value": torch.full((3,), 1 / 128)}


def values(seen, name="value"):
    return {step: buffers[name].tolist() for step, buffers in seen.items() if name in buffers}


@pytest.mark.parametrize(
    ("kind", "period", "interval"), [(Gossip, 1, 8), (Gossip, 3, 9), (LocalSGD, 2, 8), (LocalSGD, 20, 20)]
)
def test_each_interval_begins_with_rank_0s_values(kind, period, interval):
    first, *others = map(values, in_threads(VALUE, drift, lambda loop: loop.train(45), kind, 3, period=period))
    assert first[45] == [1 / 128 + 43 / 64] * 3
    for other in others:
        assert [step for step in range(3, 46) if other[step] == first[step]] == list(range(interval + 1, 46, interval))


@pytest.mark.parametrize("options", [{}, {"asynchronous": True}], ids=["synchronous", "asynchronous"])
def test_counters_count_every_step(options):
    def count(module, rank, step):
        module.whole += 1
        module.real += 1

    buffers = {"whole": torch.tensor(0), "real": torch.tensor(0.0)}
    for seen in in_threads(buffers, count, lambda loop: loop.train(40), **options):
        assert list(values(seen, "whole").values()) == list(values(seen, "real").values()) == [0, *range(39)]


@pytest.mark.parametrize("reset_every", [5, 12, 100])
def test_a_sum_keeps_up_with_its_count(reset_every):
    def add(module, rank, step):
        module.total += 0.7 + rank / 100
        module.count += 1

    def body(loop):
        means = []
        loop.train(1)
        for step in range(1, 41):
            loop.train(1)
            means.append((loop.module.total / loop.module.count).item())
            if step % reset_every == 0:
                loop.module.total.zero_(), loop.module.count.zero_()
        return means

    for means in in_threads({"total": torch.tensor(0.0), "count": torch.tensor(0)}, add, body):
        assert means == pytest.approx([0.7] * 40, abs=0.011)


def remember(module, rank, step):
    """Write a sample into a ring. The labels of rank 0 are all 0, so it never changes that buffer."""
    row = int(module.position) % len(module.labels)
    module.embeddings[row] = rank + step / 2000
    module.labels[row] = rank
    module.position += 1


def memory(width):
    return {"embeddings": torch.zeros(40, width), "labels": torch.zeros(40, dtype=int), "position": torch.tensor(0)}


@pytest.mark.parametrize("width", [1, 8000], ids=["small", "large"])
@pytest.mark.parametrize("options", [{}, {"asynchronous": True}], ids=["synchronous", "asynchronous"])
def test_the_rows_of_a_memory_keep_their_labels(options, width):
    in_step = Barrier(2, timeout=LIMIT)

    def change(module, rank, step):
        remember(module, rank, step)
        in_step.wait()
        time.sleep(0.001)

    def body(loop):
        copied = 0
        for _ in range(400):  # an announcement takes a while, and asynchronous ranks do not wait for it
            [buffers] = loop.train(1).values()
            loop.seen.clear()
            ranks, steps = buffers["embeddings"][:, 0].long(), buffers["embeddings"][:, 0].frac()
            copied += bool(steps[ranks == 0].any())
            mislabelled[loop.rank] += int((ranks != buffers["labels"]).sum())
        return copied

    mislabelled = [0, 0]
    _, copied = in_threads(memory(width) | {"ballast": nn.Linear(300, 300)}, change, body, **options)
    assert copied
    assert mislabelled == [0, 0]


def test_a_schedule_that_all_ranks_compute_is_not_delayed():
    def anneal(module, rank, step):
        module.value *= 0.9

    first, second = in_threads(VALUE, anneal, lambda loop: loop.train(30))
    assert values(first) == values(second)


class Totals(nn.Module):
    def __init__(self):
        super().__init__()
        for name in ("total", "count", "steps"):
            self.register_buffer(name, torch.tensor(0.0))


def at_unequal_speeds(buffers, change, slow, steps=160):
    """Rank ``slow`` makes a step for every two of the other. Return what rank 1 has seen."""
    turns = Barrier(2, timeout=LIMIT)

    def body(loop):
        for _ in range(steps):
            loop.train(1 if loop.rank == slow else 2)
            turns.wait()
            time.sleep(0.001)
        return loop.seen

    return in_threads(buffers, change, body, asynchronous=True)[1]


@pytest.mark.parametrize("slow", [0, 1])
def test_what_all_ranks_compute_alike_does_not_jump_beside_what_follows_the_data(slow):
    def change(module, rank, step):
        module.value.fill_(rank + step / 1000)
        module.steps += 1
        module.schedule.total += 0.5**step
        module.schedule.count += 16
        module.layer.total += 16 * (0.7 + rank / 100)
        module.layer.count += 16
        module.layer.steps += 1

    counters = {"steps": torch.tensor(0), "schedule": Totals(), "layer": Totals()}
    seen = at_unequal_speeds(VALUE | counters, change, slow)
    for name, growth in {"steps": 1, "schedule.count": 16, "layer.steps": 1}.items():
        assert list(values(seen, name).values()) == [0, *range(0, growth * (len(seen) - 1), growth)], name
    assert sum(value[0] < 1 for value in values(seen).values()) > 5, "the others are copied"
    means = [(each["layer.total"] / each["layer.count"]).item() for each in list(seen.values())[2:]]
    assert means == pytest.approx([0.705] * len(means), abs=0.006), "a layer's sum keeps its count of samples"


def test_a_layer_is_not_copied_before_it_is_known_which_of_its_numbers_count_steps():
    def after(steps, rank):
        history = BufferHistory(4)
        for step in range(8, steps + 1, 8):
            values = {"steps": step, "count": 16 * step, "total": step * (2 + rank)}
            buffers = {f"layer.{name}": torch.tensor(value) for name, value in values.items()}
            history.note(step, buffers)
        return history, buffers

    of_rank_zero = after(32, 0)[0].summary()
    for steps, expected in [(8, set()), (16, {"layer.count", "layer.total"})]:
        history, buffers = after(steps, 1)
        assert history.to_copy(of_rank_zero, buffers) == expected


@pytest.mark.parametrize("slow", [0, 1])
def test_a_memory_keeps_labels_that_are_equal_after_equally_many_steps(slow):
    def change(module, rank, step):
        row = int(module.position) % len(module.labels)
        module.embeddings[row] = step + rank / 2
        module.labels[row] = step
        module.position += 1

    seen = at_unequal_speeds(memory(1), change, slow)
    for buffers in seen.values():
        assert torch.equal(buffers["embeddings"][:, 0].long(), buffers["labels"])
    assert (seen[len(seen)]["embeddings"].frac() == 0).any(), "rank 0's samples are copied"


def test_counts_of_data_are_copied():
    def count(module, rank, step):
        module.value += rank + 1

    first, second = map(values, in_threads({"value": torch.tensor(0)}, count, lambda loop: loop.train(18)))
    assert (second[17], second[18]) == (first[17], first[17] + 2)


def test_buffers_may_appear_change_their_size_and_vanish():
    def change(module, rank, step):
        module.late = None if step < 10 or step > 43 else torch.full((2,), rank + step / 64)
        module.grows = torch.full((step // 20 + 1,), rank + step / 64)
        module.uneven.table = torch.full((rank + 1,), rank + step / 64)
        module.uneven.length.fill_(rank + 1)

    uneven = nn.Identity()
    uneven.table, uneven.length = nn.Buffer(torch.zeros(1)), nn.Buffer(torch.tensor(0))
    buffers = {"late": None, "grows": torch.zeros(1), "uneven": uneven}
    first, second = in_threads(buffers, change, lambda loop: loop.train(50))
    assert values(second, "late")[17] == values(first, "late")[17]
    assert "late" not in second[46]
    assert values(second, "grows")[25] == values(first, "grows")[25]
    assert values(second, "uneven.table")[33] == [1.5, 1.5]
    assert values(second, "uneven.length")[33] == 2


def test_a_set_that_is_barely_large_follows_almost_as_often_as_a_small_one():
    def change(module, rank, step):
        drift(module, rank, step)
        module.bank[0] += rank + 1

    first, second = map(values, in_threads(VALUE | {"bank": torch.zeros(300_000)}, change, lambda loop: loop.train(81)))
    assert sum(second[step] == first[step] for step in range(3, 82)) == 8


@pytest.mark.parametrize(("kind", "period"), [(Gossip, 1), (LocalSGD, 8)])
@pytest.mark.parametrize("ranks", [(0, 1), (0,), (1,)], ids=str)
def test_a_late_change_on_any_rank_is_copied_within_two_intervals(kind, period, ranks):
    def late(module, rank, step):
        if step >= 150 and rank in ranks:
            drift(module, rank, step)

    first, second = map(values, in_threads(VALUE, late, lambda loop: loop.train(170), kind, period=period))
    assert second[160] != first[160]
    assert second[161] == first[161]
    assert second[169] == first[169]


@pytest.mark.parametrize("size", [2, 3])
def test_large_buffers_take_links_and_add_at_most_the_bytes_of_the_exchanges(size, monkeypatch):
    def body(loop):
        seen = {}
        for _ in range(80):
            seen |= {step: buffers["value"][[0, -1]].tolist() for step, buffers in loop.train(1).items()}
            loop.seen.clear()
        return seen, loop.replicas.stats.bytes_sent

    def set_small(self, key, value):
        assert len(value) < 2**16
        write(self, key, value)

    write = PrefixStore.set
    monkeypatch.setattr(PrefixStore, "set", set_small)
    large = torch.rand(1_100_000)
    (first, sent), *others = in_threads(
        {"value": large, "ballast": nn.Linear(700, 700)}, drift, body, LocalSGD, size, period=8
    )
    for other, _ in others:
        copies = sum(other[step] == first[step] for step in range(3, 81))
        assert 1 <= copies <= sent / (large.nbytes * (size - 1))


def test_nan_does_not_spread():
    def spoil(module, rank, step):
        drift(module, rank, step)
        if rank == 0 and step in (16, 17):
            module.value.fill_(torch.nan if step == 16 else 0.5)

    first, second = map(values, in_threads(VALUE, spoil, lambda loop: loop.train(20)))
    assert second[17] == [value + 8 / 32 for value in first[9]]


def test_a_running_extreme_that_is_infinite_does_not_keep_the_others_from_following():
    def change(module, rank, step):
        drift(module, rank, step)
        module.lowest[0] = -step - rank

    buffers = VALUE | {"lowest": torch.full((2,), torch.inf)}
    first, second = in_threads(buffers, change, lambda loop: loop.train(9))
    torch.testing.assert_close(second[9], first[9], rtol=0, atol=0)


def test_the_next_rank_leads_when_rank_0_is_lost():
    def body(loop):
        loop.train(12)
        if loop.rank == 0:
            raise Leaves
        loop.train(20)
        loop.replicas.wait_for_all()
        return loop.train(20)

    _, second, third = map(values, in_threads(VALUE, drift, body, size=3))
    assert second[52] > second[49] > second[41], "it trains on by itself"
    assert third[49] == second[49]


def test_asynchronous_ranks_do_not_wait_for_rank_0():
    ended = Event()

    def body(loop):
        loop.train(2)
        if loop.rank == 0:
            assert ended.wait(LIMIT)
        seen = loop.train(40)
        ended.set()
        return seen

    assert len(in_threads(VALUE, drift, body, size=3, asynchronous=True)[1]) == 42


def test_a_loop_that_returns_to_an_earlier_state_repeats_its_steps():
    def body(loop):
        loop.train(11)
        saved = deepcopy((loop.module.state_dict(), loop.replicas.state_dict()))
        before = values(loop.train(20))
        loop.replicas.wait_for_all()
        loop.module.load_state_dict(saved[0])
        loop.replicas.load_state_dict(saved[1])
        return before, values(loop.train(20))

    for before, after in in_threads(VALUE, drift, body):
        assert before == after


def test_an_evaluation_brings_newer_values():
    def body(loop):
        loop.train(11)
        with loop.replicas.consensus():
            pass
        return values(loop.train(3))

    first, second = in_threads(VALUE, drift, body)
    assert second[12] == first[12]


@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
@pytest.mark.filterwarnings("ignore:.*torch.jit")
def test_a_scripted_layer_follows():
    def change(module, rank, step):
        module.scripted.center += (rank + 1) / 64

    layer = nn.Identity()
    layer.register_buffer("center", torch.zeros(1))
    scripted = torch.jit.script(layer)
    first, second = in_threads({"scripted": scripted}, change, lambda loop: loop.train(10))
    assert values(second, "scripted.center")[9] == values(first, "scripted.center")[9]


class Declares(nn.Module):
    averaged_buffers = ("center",)

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(1))


def test_statistics_of_the_replica_and_constants_are_not_sent(monkeypatch):
    def change(module, rank, step):
        x = torch.rand(4, 2) + rank
        module.norm(x), module.spectral(x), module.hooked(x)
        module.declares.center += rank + 0.1
        module.own += rank + 0.1

    def body(loop):
        loop.module._ddp_params_and_buffers_to_ignore = ["own"]
        return loop.train(20)

    posts, reads = [], []
    monkeypatch.setattr(Bulletin, "post", lambda self, step, note, value=None: posts.append(value))
    monkeypatch.setattr(Bulletin, "read", lambda *arguments: reads.append(arguments))
    buffers = {
        "norm": nn.BatchNorm1d(2),
        "spectral": parametrizations.spectral_norm(nn.Linear(2, 2)),
        "hooked": nn.utils.spectral_norm(nn.Linear(2, 2)),
        "declares": Declares(),
        "own": torch.zeros(1),
        "mask": torch.ones(4, 4).tril(),
    }
    in_threads(buffers, change, body)
    assert posts == [None, None], "rank 0 only says that it has nothing"
    assert not reads


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.parametrize("name", ["elastic", "local sgd"])
@pytest.mark.parametrize("steps", [(12, 40), (40, 12)])
def test_a_loop_with_unequal_steps_in_processes(tmp_path, name, steps):
    def body(rank):
        loop = Loop(rank, SCHEMES[name].loop, VALUE, drift)
        with loop.replicas:
            for _ in range(2):
                loop.train(steps[rank])
                loop.replicas.wait_for_all()
        return values(loop.seen)

    first, second = run_processes(tmp_path, 2, body)
    assert second[9] == first[9]
    assert second[49] == first[49]
