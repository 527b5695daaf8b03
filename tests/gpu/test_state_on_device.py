"""The state of a round lives on a GPU that has room, and on the host otherwise; the results are the same."""

import logging
from collections import Counter

import pytest
import torch
from gpu_fits import Network, train
from helpers.forked_fit import Linear, Recorder, fit
from helpers.on_device import Accelerator, counts, device, needs_mock_gpu, on_device, take_peak
from lightning.pytorch.callbacks import BaseFinetuning
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.shared import mock_gpu
from lightning_gossip import DownpourStrategy, ElasticGossipStrategy
from lightning_gossip.exchange.placement import growth_within, room_on
from lightning_gossip.exchange.steps import Steps
from lightning_gossip.replica.snapshots import chunks
from lightning_gossip.rules import orthogonal

pytestmark = [pytest.mark.device, needs_mock_gpu]

FULL, EMPTY = 0, 2**36
"""Bytes that the device reports to have."""

RECIPE = {"period": 4, "delay": 3, "wire_dtype": "int8"}
OUTER = RECIPE | {"outer_momentum": 0.8}


def gossip(**options):
    return ElasticGossipStrategy(start_method="fork", **options)


def downpour(**options):
    return DownpourStrategy(start_method="fork", n_push=4, n_pull=4, **options)


def with_memory(total, function, **options):
    def call():
        mock_gpu.set_memory(total)
        return function()

    return on_device(call, **options)


# -- counts ------------------------------------------------------------------------------------------------------------

SCALE = 64
"""Tensors and chunks are this many times smaller, which keeps the numbers of calls."""


def resnet_50():
    """Yield the shapes of its 161 tensors, with an eighth of the channels."""
    convolutions, channels = [(8, 3, 7, 7)], 8
    for width, blocks in ((8, 3), (16, 4), (32, 6), (64, 3)):
        convolutions.append((4 * width, channels, 1, 1))
        for _ in range(blocks):
            convolutions += (width, channels, 1, 1), (width, width, 3, 3), (4 * width, width, 1, 1)
            channels = 4 * width
    for shape in convolutions:
        yield from (shape, shape[:1], shape[:1])
    yield from ((125, channels), (125,))


SIZE = 4 * sum(torch.Size(shape).numel() for shape in resnet_50())


class Matrices(Linear):
    def __init__(self):
        super().__init__()
        del self.layer
        self.weights = nn.ParameterList(map(torch.randn, resnet_50()))
        self.automatic_optimization = False

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-3, foreach=True)

    def training_step(self, batch, batch_idx):
        for p in self.weights if batch_idx == 0 else ():
            p.grad = torch.randn_like(p, device="cpu").to(p.device) * (1 + self.global_rank)
        self.optimizers().step()
        if isinstance(self.trainer.strategy, DownpourStrategy):
            self.trainer.strategy.exchange.discard()  # waits for a pull, which this step then applies


class OneRound(Recorder):
    """Counts what the exchange does in the training thread in four steps, and the device's peak in them."""

    FIRST = 13  # they include the push or the snapshot of step 16, and `orthogonalize` before it

    def setup(self, trainer, module, stage):
        self.total = Counter()
        for name in ("begin", "end"):
            setattr(Steps, name, self.counting(getattr(Steps, name)))

    def counting(self, function):
        def counted(*args):
            before = counts["training"].copy()
            function(*args)
            self.total += counts["training"] - before

        return counted

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        if batch_idx == self.FIRST:
            self.total.clear()
            take_peak()
        if batch_idx == self.FIRST + 4:
            bus = sum(number for name, number in self.total.items() if "bytes to" in name)
            self.seen = {"bus": bus / SIZE, "host": self.total["bytes on the host"] / SIZE}
            self.seen |= {"waits": self.total["waits"], "peak": take_peak() / SIZE}

    def on_fit_end(self, trainer, module):
        torch.save(self.seen, self.folder / f"rank_{trainer.global_rank}.pt")


def one_round(folder, strategy, total=EMPTY):
    def counted():
        orthogonal._SAMPLE //= SCALE
        options = {"accelerator": Accelerator(), "recorder": OneRound(folder), "max_epochs": 1}
        return fit(folder, Matrices(), strategy, train=DataLoader(torch.zeros(2 * 20)), **options)

    found = with_memory(total, counted, piece=chunks.DEVICE_CHUNK // SCALE)
    return {name: max(rank[name] for rank in found) for name in found[0]}


@pytest.mark.parametrize(
    "options",
    [
        pytest.param(RECIPE, marks=pytest.mark.long, id="plain"),
        pytest.param(OUTER, marks=pytest.mark.long, id="outer step"),
        pytest.param(RECIPE | {"orthogonalize": True}, marks=pytest.mark.long, id="orthogonalize"),
        pytest.param(OUTER | {"orthogonalize": 2, "wire_dtype": "int4"}, id="all"),
        pytest.param(OUTER | {"orthogonalize": 2}, marks=pytest.mark.long, id="all, 8 bits"),
        pytest.param(OUTER | {"outer_lr": 0.7}, marks=pytest.mark.long, id="outer_lr"),
    ],
)
def test_with_room_a_round_of_gossip_moves_one_model_size_and_waits_20_times(tmp_path, options):
    found = one_round(tmp_path, gossip(**options))
    assert 0 < found["bus"] <= 1, found
    assert found["host"] <= 1, found
    assert found["waits"] <= 20, found


@pytest.mark.long
def test_mixing_after_the_step_moves_a_snapshot_each_way_of_which_training_sends_one(tmp_path):
    found = one_round(tmp_path, gossip(period=4))
    assert found["bus"] == pytest.approx(1, abs=0.01), found
    assert found["host"] < 0.01, found
    assert found["waits"] <= 4, found


@pytest.mark.long
def test_ranks_that_share_a_device_have_room_too(tmp_path):
    found = one_round(tmp_path, gossip(**OUTER, replicas_per_node=2))
    assert 0 < found["bus"] <= 0.3, found


@pytest.mark.long
@pytest.mark.parametrize("wire_dtype", [None, "int4"])
@pytest.mark.parametrize(("total", "sizes"), [(EMPTY, 2), (FULL, 3)], ids=["with room", "full"])
def test_the_training_thread_of_downpour_makes_no_pass_on_the_host(tmp_path, total, sizes, wire_dtype):
    found = one_round(tmp_path, downpour(wire_dtype=wire_dtype), total)
    assert 1 <= found["bus"] <= sizes + 0.01, found
    assert found["host"] < 0.01, found


@pytest.mark.long
def test_with_room_the_outer_step_of_downpour_moves_nothing_more(tmp_path):
    found = one_round(tmp_path, downpour(outer_momentum=0.8), EMPTY)
    assert 1 <= found["bus"] <= 2.01, found
    assert found["host"] < 0.01, found


@pytest.mark.long
def test_a_full_device_holds_only_the_snapshot(tmp_path):
    found = one_round(tmp_path, gossip(**OUTER | {"orthogonalize": 2, "wire_dtype": "int4"}), FULL)
    weights_and_gradients, snapshot, in_chunks = 2, 0.14, 64e6 / SCALE / SIZE
    assert found["peak"] <= weights_and_gradients + snapshot + in_chunks, found
    assert found["waits"] <= 40, found


@pytest.mark.long
def test_a_full_device_holds_no_snapshot_of_an_asynchronous_outer_step(tmp_path):
    found = one_round(tmp_path, gossip(period=4, outer_momentum=0.8, asynchronous=True), FULL)
    assert found["peak"] <= 2 + 64e6 / SCALE / SIZE, found


# -- the decision ------------------------------------------------------------------------------------------------------


def test_the_state_may_take_half_of_what_the_peak_the_snapshot_and_other_processes_leave():
    def rooms():
        torch.empty(1000, dtype=torch.uint8, device=device())
        found = []
        for total, of_others in ((3100, 0), (3100, 500), (1000, 0)):
            mock_gpu.set_memory(total, of_others)
            found.append(room_on(device(), to_come=100))
        return found

    assert on_device(rooms) == [1000, 500, 0]


def test_ranks_divide_a_device_whether_or_not_the_others_have_reached_their_peak():
    def rooms():
        torch.empty(1000, dtype=torch.uint8, device=device())
        found = []
        for of_others in (0, 3000, 3400):
            mock_gpu.set_memory(8400, of_others)
            found.append(room_on(device(), to_come=100, ranks=4))
        return found

    assert on_device(rooms) == [500, 500, 400]


@pytest.mark.parametrize(
    ("room", "numel", "size"),
    [(0, 2**30, 2**20), (2**27 - 1, 2**30, 2**20), (2**28, 2**30, 2**22), (2**40, 2**30, 2**24), (2**40, 2**21, 2**21)],
)
def test_chunks_grow_with_the_room_up_to_the_model(room, numel, size):
    gpu = torch.device("cuda", 0)
    with chunks.Growth(gpu, growth_within(room, numel, gpu)):
        assert (chunks.stretch_size(gpu), chunks.chunk_size(gpu)) == (size, 2**20)
    assert chunks.stretch_size(gpu) == 2**20


def test_replicas_of_one_process_keep_their_own_growth():
    gpu = torch.device("cuda", 0)
    with chunks.Growth(gpu, 4), chunks.Growth(torch.device("cuda", 1)):
        with chunks.Growth(gpu, 2):
            assert chunks.stretch_size(gpu) == 2**21
        assert chunks.stretch_size(gpu) == 2**22


def test_the_state_stays_on_the_host_if_the_allocator_has_no_statistics(tmp_path):
    def refuse(device=None):
        raise RuntimeError("CUDAPluggableAllocator does not yet support getDeviceStats.")

    def run():
        logger = logging.getLogger("lightning.pytorch")
        logger.addHandler(logging.FileHandler(tmp_path / "log"))
        logger.setLevel(logging.INFO)
        torch.get_device_module(device()).max_memory_reserved = refuse
        train(tmp_path, gossip(**OUTER), Network(), 32)

    on_device(run)
    [line] = (line for line in (tmp_path / "log").read_text().splitlines() if "The exchange keeps" in line)
    assert "in host memory" in line
    assert "reports no memory statistics" in line


@pytest.mark.long
@pytest.mark.parametrize("late", ["all", "second"])
def test_an_optimizer_whose_first_update_is_late_keeps_its_room(tmp_path, late):
    """The device has room for the state beside weights and gradients, but not beside Adam's moments too."""

    class Late(Matrices):
        def configure_optimizers(self):
            return [torch.optim.Adam(part, foreach=False) for part in (self.weights[:9], self.weights[9:])]

        def training_step(self, batch, batch_idx):
            for p in self.weights if batch_idx == 0 else ():
                p.grad = torch.ones_like(p)
            for optimizer in self.optimizers()[: 2 if batch_idx > 3 else late == "second"]:
                optimizer.step()

    class Home(Recorder):
        def on_train_end(self, trainer, module):
            self.seen["on host"] = trainer.strategy.exchange._pending.update._base_on_device is None

    def run():
        options = {"accelerator": Accelerator(), "recorder": Home(tmp_path), "max_epochs": 1}
        return fit(tmp_path, Late(), downpour(), train=DataLoader(torch.zeros(2 * 8)), **options)

    assert all(rank["on host"] for rank in with_memory(5 * SIZE, run, traced=False))


@pytest.mark.long
def test_the_decision_is_shown_and_made_again_when_layers_are_unfrozen(tmp_path):
    class Unfreezes(BaseFinetuning):
        def freeze_before_training(self, module):
            self.freeze(module.layer[2])

        def finetune_function(self, module, epoch, optimizer):
            if epoch == 1:
                mock_gpu.set_memory(FULL)
                self.make_trainable(module.layer[2])

    class Homes(Recorder):
        def on_train_batch_end(self, trainer, *_):
            state = trainer.strategy.exchange._outer_gossip.state
            self.seen.setdefault("on host", []).append({v.is_cpu for v in state.velocities.values()})

    def run():
        logger = logging.getLogger("lightning.pytorch")
        logger.addHandler(logging.FileHandler(tmp_path / "log"))
        logger.setLevel(logging.INFO)
        return train(tmp_path, gossip(**OUTER), Network(), 32, recorder=Homes(tmp_path), callbacks=[Unfreezes()])

    for rank in on_device(run):
        assert rank["on host"] == [{True}] * 2 + [{False}] * 2 + [{True}] * 4
    first, second = (line for line in (tmp_path / "log").read_text().splitlines() if "The exchange keeps" in line)
    assert "of state on " in first
    assert "in host memory" in second
    assert "can spare 0 MB" in second
