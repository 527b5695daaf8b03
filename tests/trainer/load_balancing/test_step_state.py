"""The heuristic for load balancing: steps that keep state get equal steps, and ordinary ones stay balanced."""

import collections
import contextlib
import dataclasses
import functools
import heapq
import importlib
import itertools
import logging
import math
import operator
import os
import random
import re
import site
import sys
import time
import types
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
import torchmetrics
from helpers.awkward_sizes import Script, auto, train
from helpers.beside_ddp import Program
from helpers.forked_fit import Recorder
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from lightning_gossip.trainer.load_balancing.script_analysis import analyze

CALLS, TOTALS = 0, {"steps": 0}


def doubt_of(module, *optimizers):
    trainer = pl.Trainer(accelerator="cpu", logger=False, enable_progress_bar=False, callbacks=[Recorder(Path())])
    trainer.strategy.connect(module)
    module.trainer, trainer.optimizers = trainer, list(optimizers)
    return analyze(trainer).doubt()


def increment(tensor):
    tensor += 1


def make_counter():
    count = 0

    def tick():
        nonlocal count
        count += 1
        return count

    return tick


class Ticks:
    def __init__(self, count):
        self.count = count

    def __call__(self, *args):
        self.count.add_(1)


class TicksWhenUsed(Ticks):
    def __float__(self):
        return float(self.count.add_(1))


class TickingLayer(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("count", torch.zeros(1))

    def forward(self, x):
        return x * self.count.add_(1)


class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        ctx.save_for_backward(x)
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient):
        return -gradient


class TickingReverse(Reverse):
    @staticmethod
    def backward(ctx, gradient):
        TOTALS["steps"] += 1
        return -gradient


class Total(torchmetrics.Metric):
    def __init__(self):
        super().__init__()
        self.add_state("total", torch.zeros(()), "sum")

    def update(self, x):
        self.total += x.sum()

    def compute(self):
        return self.total


class Residual(nn.Linear):
    def __init__(self):
        super().__init__(2, 2)
        self.norm, self.shortcut = nn.BatchNorm1d(2), None

    def forward(self, x, mask=None):
        out = self.norm(super().forward(x))
        out += x if self.shortcut is None else self.shortcut(x)
        if mask is not None:
            out.masked_fill_(mask.unsqueeze(1), 0)
        return functional.relu(out, inplace=True)


@dataclasses.dataclass
class Output:
    logits: torch.Tensor

    def loss(self):
        return self.logits.mean()


class Base(pl.LightningModule):
    def __init__(self, scale=0.5):
        super().__init__()
        self.save_hyperparameters()
        self.register_buffer("count", torch.zeros(1))
        self.layer, self.norm, self.ticking = nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Sequential(TickingLayer())
        self.blocks, self.heads = nn.Sequential(Residual(), Residual()), nn.ModuleDict({"a": Residual()})
        self.encoder = nn.TransformerEncoderLayer(2, 1, 2)
        self.mean, self.total = torchmetrics.MeanMetric(), Total()
        self.metrics = torchmetrics.MetricCollection([torchmetrics.MeanMetric(), Total()])
        self.steps, self.table, self.array, self.seen = 0, {"steps": 0}, np.zeros(1), set()
        self.history = self.same_history = []
        self.weights, self.numbers = collections.deque([0.1, 0.5, 1]), itertools.count()
        self.tick, self.ticks, self.used = make_counter(), Ticks(self.count), TicksWhenUsed(self.count)
        self.bound, self.functions = functools.partial(self.count.add_, 1), {"tick": increment}
        self.average, self.late = torch.optim.swa_utils.AveragedModel(self.layer), None

    def on_train_start(self):
        self.late = self.later = make_counter()

    def training_step(self, batch, batch_idx):
        return self.loss(batch)

    @property
    def next_weight(self):
        return self.weights.popleft()

    @contextlib.contextmanager
    def counted(self):
        yield
        self.table["steps"] += 1

    def counter(self):
        return self.count


class Counting:
    """Each method is the loss of a module that counts its steps."""

    def in_place(self, x):
        self.count.add_(1)

    def view(self, x):
        self.count.data.view(-1)[0].add_(1)

    def alias(self, x):
        count = self.count
        count += 1

    def tensor_item(self, x):
        self.count[0] += 1

    def copy(self, x):
        self.count.copy_(self.count + 1)

    def out_argument(self, x):
        torch.add(self.count, 1, out=self.count)

    def foreach(self, x):
        torch._foreach_add_([self.count], 1)

    def initializer(self, x):
        nn.init.constant_(self.count, self.count.item() + 1)

    def unbound_method(self, x):
        torch.Tensor.add_(self.count, 1)

    def numpy_output(self, x):
        np.add(self.array, 1, self.array)

    def numpy_method(self, x):
        self.array.fill(self.array[0] + 1)

    def shared_memory(self, x):
        torch.from_numpy(self.array).add_(1)

    def attribute(self, x):
        self.steps += 1

    def set_attribute(self, x):
        setattr(self, "ste" + "ps", self.steps + 1)

    def instance_dictionary(self, x):
        self.__dict__["steps"] += 1

    def variables(self, x):
        vars(self).update(steps=self.steps + 1)

    def hyperparameter(self, x):
        self.hparams["scale"] *= 0.99

    def dictionary(self, x):
        self.table["steps"] += 1

    def dictionary_update(self, x):
        self.table.update(steps=self.table["steps"] + 1)

    def list_length(self, x):
        self.history.append(1)
        return x * len(self.history)

    def list_under_two_names(self, x):
        self.history.append(1)
        return x * len(self.same_history)

    def list_in_dictionary(self, x):
        self.table.setdefault("seen", []).append(1)
        return x * len(self.table["seen"])

    def set_size(self, x):
        self.seen.add(len(self.seen))

    def heap(self, x):
        heapq.heappush(self.history, 1)

    def operator_module(self, x):
        operator.iadd(self.count, 1)

    def iterator(self, x):
        return x * next(self.numbers)

    def loop_over_iterator(self, x):
        for number in self.numbers:
            return x * number
        return x

    def closure(self, x):
        return x * self.tick()

    def global_variable(self, x):
        global CALLS
        CALLS += 1

    def global_dictionary(self, x):
        TOTALS["steps"] += 1

    def environment(self, x):
        os.environ["STEPS"] = os.environ.get("STEPS", "") + "1"

    def file(self, x):
        Path("steps").write_text(Path("steps").read_text() + "1")

    def helper(self, x):
        increment(self.count)

    def returned(self, x):
        self.counter().add_(1)

    def through_a_list(self, x):
        found = []
        found.append(self.count)
        found[0].add_(1)

    def through_the_batch(self, x):
        x["count"] = self.count
        x["count"].add_(1)

    def later_iteration(self, x):
        target = x
        for _ in range(2):
            target.add_(1)
            target = self.count

    def all_buffers(self, x):
        for _, buffer in self.named_buffers():
            buffer.add_(1)

    def mapped(self, x):
        list(map(increment, [self.count]))

    def table_of_functions(self, x):
        self.functions["tick"](self.count)

    def callable_object(self, x):
        self.ticks()

    def new_object(self, x):
        Ticks(self.count)()

    def special_method(self, x):
        return x * float(self.used)

    def partial(self, x):
        self.bound()

    def computed_property(self, x):
        return x * self.next_weight

    def context_manager(self, x):
        with self.counted():
            return x

    def nested_layer(self, x):
        return self.ticking(x)

    def checkpointed_layer(self, x):
        return checkpoint(self.ticking, x)

    def backward_pass(self, x):
        return TickingReverse.apply(x)

    def tensor_hook(self, x):
        x.register_hook(lambda _: self.ticks())

    def computed_name(self, x):
        return x * getattr(self, "_".join(["global", "step"]))

    def evaluated_text(self, x):
        return x * eval("self.global_step")

    def placeholder(self, x):
        return x * self.late()

    def attribute_set_later(self, x):
        return x * self.later()

    def library_object(self, x):
        self.average.update_parameters(self.layer)

    def batch_norm_counter(self, x):
        return self.norm(x) * self.norm.num_batches_tracked

    def metric_value(self, x):
        self.total.update(torch.ones(1))
        return x * self.total.compute()

    def metric_attribute(self, x):
        self.mean.update(1)
        return x * self.mean.weight

    def optimizer_state(self, x):
        return x * self.optimizers().state[self.layer.weight]["step"]

    def learning_rate(self, x):
        self.optimizers().param_groups[0]["lr"] *= 0.99


class Ordinary:
    """Each method is the loss of a module that does not depend on the number of its steps."""

    def logs(self, x):
        self.log("loss", loss := self.layer(x).mean(), prog_bar=True, sync_dist=True)
        self.log_dict({"lr": self.optimizers().param_groups[0]["lr"], f"loss {self.current_epoch}": loss.item()})
        return {"loss": loss}

    def torchmetrics(self, x):
        self.mean.update(x)
        self.log("mean", self.mean)
        self.metrics.update(x)
        self.log_dict(self.metrics(x))
        return torchmetrics.functional.mean_squared_error(x, x) + self.mean(x)

    def own_metric(self, x):
        self.total.update(x)
        self.log("total", self.total(x))

    def batch_norm(self, x):
        return self.norm(self.blocks(x))

    def transformer(self, x):
        return self.encoder(x + self.count[: x.size(0)].to(self.device))

    def collected_outputs(self, x):
        self.history.append({"loss": self.layer(x).detach()})

    def skip_connections(self, x):
        skips = []
        for index, block in enumerate(self.blocks):
            skips.append(x := block(x) * index)
        for block, skip in zip(reversed(self.blocks), skips, strict=True):
            x = block(torch.cat([x, skip, skips.pop()]))
        return x

    def several_heads(self, x):
        losses = {name: head(x).mean() for name, head in self.heads.items()}
        losses["total"] = sum(losses.values())
        return losses["total"]

    def weight_decay(self, x):
        loss = self.layer(x).sum()
        loss += self.hparams.scale * sum(each.square().sum() for each in self.parameters())
        return loss / math.sqrt(max(1, self.current_epoch))

    def mixup(self, x):
        weight = np.random.beta(1, 1) if random.random() < 0.5 else np.sqrt(random.uniform(0, 1))
        x[:, 0] = x[torch.randperm(len(x), device=self.device), 0]
        return x.mul_(weight)

    def variational(self, x):
        with torch.no_grad(), torch.autocast("cpu"):
            mean, spread = self.layer(x).chunk(2, dim=1)
        posterior = torch.distributions.Normal(mean, functional.softplus(spread))
        return nn.MSELoss()(posterior.rsample(), x) + torch.einsum("ij->", torch.linalg.norm(x))

    def dictionary_batch(self, x):
        labels = x.pop("labels")
        return functional.cross_entropy(self.layer(**x), labels)

    def dataclass_output(self, x):
        return Output(self.layer(x)).loss()

    def activation_checkpointing(self, x):
        return checkpoint(self.blocks, x, use_reentrant=False)

    def gradient_reversal(self, x):
        return Reverse.apply(x)

    def local_function(self, x):
        def halves(tensor):
            return tensor.chunk(2)

        first, second = map(halves, (x, x))
        return first[0] + second[1]


def each_loss(losses):
    methods = {name: method for name, method in vars(losses).items() if not name.startswith("_")}
    return pytest.mark.parametrize("loss", methods.values(), ids=methods)


def module_with(loss):
    return type("Module", (Base,), {"loss": loss})()


@each_loss(Counting)
def test_a_step_that_counts_gets_equal_steps(loss):
    assert re.match(r"test_step_state.py:\d+ .* `.+`", doubt_of(module_with(loss)))


@each_loss(Ordinary)
def test_an_ordinary_step_keeps_load_balancing(loss):
    assert doubt_of(module_with(loss)) == ""


@pytest.mark.parametrize("kind", ["forward", "backward", "parameter", "optimizer", "global"])
def test_a_hook_of_torch_that_counts_gets_equal_steps(kind):
    module = module_with(Ordinary.logs)
    optimizer = torch.optim.SGD(module.parameters())
    register = {
        "forward": module.layer.register_forward_hook,
        "backward": module.layer.register_full_backward_hook,
        "parameter": module.layer.weight.register_hook,
        "optimizer": optimizer.register_step_post_hook,
        "global": nn.modules.module.register_module_forward_pre_hook,
    }
    with register[kind](module.ticks):
        assert "changes state with `self.count.add_`" in doubt_of(module, optimizer)


def test_the_examples_and_benchmarks_keep_load_balancing(monkeypatch):
    from benchmarks.shared.models import convnet
    from benchmarks.shared.workloads import Model, nesterov

    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "examples")
    from common.language_model import GPT, SIZES, TokenPredictor

    assert doubt_of(TokenPredictor(GPT(SIZES["nano"]), 0.1, 0.9, 0.1, 0.1)) == ""
    assert doubt_of(Model(convnet(), nesterov)) == ""
    assert doubt_of(Program((0, 0))) == ""


@pytest.mark.long
def test_the_pretrained_and_image_models_of_the_examples_keep_load_balancing(monkeypatch):
    transformers = pytest.importorskip("transformers")
    monkeypatch.syspath_prepend(Path(__file__).parents[3] / "examples")
    from common.models import crop_and_flip, preact_resnet18
    from common.pretrained import FineTuned
    from mnist import mlp

    config = transformers.GPT2Config(n_layer=1, n_embd=4, n_head=1)
    assert doubt_of(FineTuned(transformers.GPT2LMHeadModel(config), 0.1, 0.9)) == ""
    module = module_with(lambda self, x: self.layer(crop_and_flip(x)))
    for network in (mlp, preact_resnet18):
        module.layer = network()
        assert doubt_of(module) == ""


@pytest.mark.linux
def test_the_benchmark_of_a_second_machine_keeps_load_balancing():
    from benchmarks.second_machine.samples import Layers

    module = Layers(1, True, 0.0)
    assert doubt_of(module, module.configure_optimizers()) == ""


def test_a_step_without_source_gets_equal_steps():
    code = Ordinary.batch_norm.__code__.replace(co_filename="<stdin>")
    assert "cannot be analyzed, `self.loss`" in doubt_of(module_with(types.FunctionType(code, globals())))


def test_an_exception_in_the_analysis_gives_equal_steps():
    class Opaque:
        def __getattribute__(self, name):
            raise KeyError(name)

    module = module_with(Opaque())
    assert doubt_of(module).startswith("the analysis of `training_step` failed with KeyError")
    assert analyze(module.trainer).monitored() is None


@pytest.mark.parametrize(("folder", "is_installed"), [("my-packages", False), ("libraries", True)])
def test_site_tells_which_code_is_installed(tmp_path, monkeypatch, folder, is_installed):
    (tmp_path / folder).mkdir()
    source = "import torch\nclass Layer(torch.nn.Module):\n    def forward(self, x):\n        self.calls += 1\n"
    (tmp_path / folder / "counting_layer.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path / folder)
    monkeypatch.setattr(site, "getusersitepackages", lambda: str(tmp_path / "libraries"))
    module = module_with(Ordinary.logs)
    try:
        module.layer = importlib.import_module("counting_layer").Layer()
        assert (doubt_of(module) == "") == is_installed
    finally:
        del sys.modules["counting_layer"]


class WarmsUp(Script):
    def __init__(self):
        super().__init__(80, (2, 2), pause=0.03)
        self.register_buffer("count", torch.zeros(()))

    def training_step(self, batch, batch_idx):
        time.sleep(self.pause * self.global_rank)
        self.count.add_(1)
        self.trained.append(self.count.item())
        return self.network(batch[:, None] / 80).mean() * (self.count / 10).clamp(max=1)


@pytest.mark.forks
@pytest.mark.long
def test_a_warm_up_counts_as_under_ddp_beside_a_slow_rank(tmp_path):
    own, ddp = train(tmp_path / "own", WarmsUp()), train(tmp_path / "ddp", WarmsUp(), "ddp_fork")
    assert [rank["trained"] for rank in own] == [rank["trained"] for rank in ddp]


@pytest.mark.forks
@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "load_balancing", "expected"),
    [
        (lambda: Script(16, (2, 2)), None, r"is on: .* heuristic .* Set `load_balancing=False`.*"),
        (
            WarmsUp,
            None,
            r"is off, .*: test_step_state.py:\d+ changes state with `self.count.add_`. Set `load_balancing=True`.*",
        ),
        (lambda: Script(16, (2, 2)), True, ""),
    ],
    ids=["on", "off", "explicit"],
)
def test_the_automatic_choice_is_logged_once(tmp_path, script, load_balancing, expected):
    logger, handler = logging.getLogger("lightning.pytorch"), logging.FileHandler(tmp_path / "log")
    logger.addHandler(handler)
    try:
        train(
            tmp_path,
            script(),
            auto(load_balancing=load_balancing),
            reload_dataloaders_every_n_epochs=1,
            limit_train_batches=2,
        )
    finally:
        logger.removeHandler(handler)
        handler.close()
    assert re.fullmatch(expected, "\n".join(re.findall("Dynamic load balancing (.*)", (tmp_path / "log").read_text())))
