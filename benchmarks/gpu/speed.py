"""The models and the set-ups whose step times are compared on GPUs, in alternating blocks."""

import logging
import os
from collections.abc import Iterable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any

import lightning.pytorch as pl
import torch
from common.command_line import Nobody
from common.models import preact_resnet18
from lightning.pytorch.accelerators import CUDAAccelerator
from lightning.pytorch.strategies import DDPStrategy, Strategy
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook

from benchmarks.gpu.setups import DEFAULTS_AND_RECIPES, Line
from benchmarks.shared.models import Transformer
from benchmarks.shared.side_by_side import Block, LightningSetup, Meter, Plan, Report, Setup, Values, run_rank
from benchmarks.shared.workloads import Batch, Model, Task
from lightning_gossip import ElasticGossipStrategy, LocalSGDStrategy
from lightning_gossip.strategies.base import ReplicaStrategy

TIMEOUT = timedelta(minutes=2)


def _adamw(parameters: Iterator[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=1e-4, fused=True)


def _sgd(parameters: Iterator[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=1e-3, momentum=0.9, fused=True)


def _images() -> Batch:
    return torch.randint(256, (512, 3, 32, 32), dtype=torch.uint8), torch.randint(10, (512,))


def _text(vocabulary: int, batch: int, length: int) -> Batch:
    tokens = torch.randint(vocabulary, (batch, length + 1))
    return tokens[:, :-1], tokens[:, 1:]


MODELS = {
    "resnet": Task(preact_resnet18, _sgd, _images),
    "gpt": Task(partial(Transformer, 16384, 1024, 768, 16, 12), _adamw, partial(_text, 16384, 8, 1024)),
    "tiny": Task(partial(Transformer, 64, 16, 32, 2, 2), _adamw, partial(_text, 64, 2, 16)),
}
"""ResNet-18 (11 M parameters, 512 images a step), a GPT (139 M, 8,192 tokens), and one that suits a CPU."""


def _post_local_sgd(period: int) -> Strategy:
    state = PostLocalSGDState(None, None, start_localSGD_iter=0, post_local_gradient_allreduce=False)
    return DDPStrategy(ddp_comm_state=state, ddp_comm_hook=post_localSGD_hook, model_averaging_period=period)


_NONE = Line(partial(ElasticGossipStrategy, peers=Nobody()))
_LOCAL = DEFAULTS_AND_RECIPES["local-sgd"].period

LINES = {
    "none": _NONE,
    "none-again": _NONE,
    **DEFAULTS_AND_RECIPES,
    "ddp": Line(DDPStrategy),
    "post-local-sgd": Line(partial(_post_local_sgd, _LOCAL), _LOCAL),
}

OVER_NCCL = {
    "gossip-nccl": Line(partial(ElasticGossipStrategy, process_group_backend="nccl")),
    "local-sgd-nccl": Line(partial(LocalSGDStrategy, process_group_backend="nccl"), _LOCAL),
}
"""The set-ups that need a GPU for each rank."""

BUS = ("bus-in-turn", "bus-at-once")
"""No training: in each step, all ranks copy the model's bytes to the host and back, in turn or at once."""


class _Bus(Setup):
    def train(self, model: Model, data: Iterable[Batch], block: Block) -> None:
        nbytes = sum(p.nbytes for p in model.parameters())
        on_gpu = torch.empty(2, nbytes, dtype=torch.uint8, device="cuda")
        on_host = [torch.empty(nbytes, dtype=torch.uint8, pin_memory=True) for _ in on_gpu]
        upload = torch.cuda.Stream() if self.name == "bus-at-once" else torch.cuda.current_stream()
        block.start()
        for _ in range(block.plan.total):
            on_host[0].copy_(on_gpu[0], non_blocking=True)
            with torch.cuda.stream(upload):
                on_gpu[1].copy_(on_host[1], non_blocking=True)
            torch.cuda.synchronize()
            block.tick()


class _InTurn(CUDAAccelerator):
    """Lets the ranks take the GPUs in turn, also under DDP."""

    @staticmethod
    def parse_devices(devices: Any) -> Any:
        return devices

    @staticmethod
    def get_parallel_devices(devices: Any) -> list[torch.device]:
        return [torch.device("cuda", rank % torch.cuda.device_count()) for rank in range(devices)]


class _Rounds(Meter):
    """Counts the completed rounds. Downpour's workers train on while their server is busy, and then push less often."""

    def prepare(self) -> None:
        self._exchange = None
        self._rounds = 0

    def start(self, trainer: pl.Trainer | None) -> None:
        if trainer is not None and isinstance(trainer.strategy, ReplicaStrategy):
            self._exchange = trainer.strategy.exchange

    def begin(self) -> None:
        self._rounds = 0 if self._exchange is None else -self._exchange.completed

    def end(self) -> None:
        self._rounds += 0 if self._exchange is None else self._exchange.completed
        self._exchange = None

    def read(self, steps: int) -> Values:
        return {"steps": steps, "rounds": self._rounds}


def setup_of(name: str) -> Setup:
    """Return the set-up with a name in ``LINES``, ``OVER_NCCL`` or ``BUS``."""
    if name in BUS:
        return _Bus(name)
    line = (LINES | OVER_NCCL)[name]
    return LightningSetup(name, lambda round_: line.strategy(), whole=line.period)


def measure(model: str, setups: list[str], rounds: list[int], seconds: float, gpus: int, report: Report) -> None:
    """Run the blocks on this rank, on the CPU if there are no ``gpus``; no round begins after ``seconds``."""
    rank = int(os.environ["RANK"])
    device = torch.device("cuda", rank % gpus) if gpus else torch.device("cpu")
    options: dict[str, Any] = {}
    if gpus:
        torch.cuda.set_device(device)
        options = {"accelerator": _InTurn(), "precision": "bf16-mixed"}
    backend = "cpu:gloo,cuda:nccl" if gpus >= int(os.environ["WORLD_SIZE"]) else "gloo"
    plan = Plan(steps=24, warm_up=8, timeout=TIMEOUT, accelerator=device.type, backend=backend, options=options)
    logging.getLogger("lightning_gossip").setLevel(logging.ERROR)  # the recipes' advice on the momentum
    torch.set_float32_matmul_precision("high")
    torch.manual_seed(rank)
    inputs, labels = MODELS[model].batch()
    batch = inputs.to(device), labels.to(device)
    run_rank(list(map(setup_of, setups)), MODELS[model].model(), batch, rounds, report, plan, [_Rounds()], seconds)
