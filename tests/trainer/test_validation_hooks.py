"""All hooks of a validation see the consensus model, and what they write stays, as under DDP."""

from functools import partial

import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.schemes import strategy_of
from lightning.pytorch.callbacks import Callback, ModelCheckpoint
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

pytestmark = pytest.mark.forks

HOOKS = [f"on_validation_{when}" for when in ("start", "epoch_start", "batch_start", "batch_end", "epoch_end", "end")]
LR = 2**-6
STRATEGIES = {
    "ddp": lambda: "ddp_fork",
    "elastic": partial(strategy_of, "elastic, period", period=4),
    "pull": partial(strategy_of, "pull", period=100),
    "asynchronous": partial(strategy_of, "asynchronous", load_balancing=False),
    "local sgd": partial(strategy_of, "local sgd", period=4),
    "downpour": partial(strategy_of, "downpour", reduction="sum", load_balancing=False),
    "outer step": partial(strategy_of, "outer step", period=4),
    "diloco": partial(strategy_of, "diloco", period=4, outer_warmup=0),
    "diloco, auto": partial(strategy_of, "diloco, auto", load_balancing=False),
    "adagrad": partial(strategy_of, "downpour, adagrad", load_balancing=False),
}
AS_DDP = ["elastic", "pull", "asynchronous", "local sgd", "downpour"]
"""With gradients that do not depend on the weights, these end at the model of DDP."""


class Constant(Linear):
    def __init__(self, lr):
        super().__init__()
        self.lr = lr
        self.norm = nn.BatchNorm1d(3, affine=False, dtype=torch.float64)
        self.register_buffer("threshold", torch.zeros(()))

    def training_step(self, batch, batch_idx):
        self.norm(batch[0])
        return self.layer(batch[0]).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), self.lr)


def state(module):
    return {name: value.clone() for name, value in module.state_dict().items()}


def train(folder, name, callback, lr=LR, interval=0.5, resumes=None, model=Constant):
    """Train for two epochs of six steps. With an ``interval`` of 1.0, the checkpoint is saved after the validation."""
    torch.manual_seed(0)
    (folder := folder / name).mkdir(exist_ok=True, parents=True)
    saves = ModelCheckpoint(folder, "{step}", save_top_k=-1)
    options = {"max_epochs": 2, "val_check_interval": interval, "num_sanity_val_steps": 0, "ckpt_path": resumes}
    module = model(lr / 2 if name == "downpour" else lr)  # the server adds up
    val = DataLoader(regression(8), 4)
    callbacks = [callback, saves]
    ranks = fit(folder, module, STRATEGIES[name](), val=val, callbacks=callbacks, enable_checkpointing=True, **options)
    return ranks, lambda step: torch.load(folder / f"step={step}.ckpt")["state_dict"]


def calling(function, hooks):
    callback = Callback()
    for hook in hooks:
        setattr(callback, hook, lambda trainer, module, *_, hook=hook: function(module, hook))
    return callback


def read(module, hook):
    recorded(module).setdefault(module.global_step, {})[hook] = state(module)


@pytest.mark.cases("local sgd-0.5", "downpour-1.0")
@pytest.mark.parametrize("interval", [0.5, 1.0])
@pytest.mark.parametrize("name", list(STRATEGIES)[1:])
def test_all_hooks_read_the_model_that_is_saved(tmp_path, name, interval):
    ranks, saved = train(tmp_path, name, calling(read, HOOKS), interval=interval)
    for rank in ranks:
        for hook in HOOKS:
            torch.testing.assert_close(rank[6][hook], saved(6), rtol=0, atol=0, msg=hook)


def write(module, hook):
    if module.global_step == 6:
        module.layer.weight.data.mul_(-3)
        module.norm.running_mean.fill_(7)
        module.threshold += 1


@pytest.mark.cases("local sgd-on_validation_epoch_start-0.5", "downpour-on_validation_end-0.5")
@pytest.mark.parametrize("interval", [0.5, 1.0])
@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("name", AS_DDP)
def test_what_a_hook_writes_is_saved_and_trained_on_as_under_ddp(tmp_path, name, hook, interval):
    [ddp, _], expected = train(tmp_path, "ddp", calling(write, [hook]), interval=interval)
    ranks, saved = train(tmp_path, name, calling(write, [hook]), interval=interval)
    torch.testing.assert_close(saved(6)["norm.running_mean"], expected(6)["norm.running_mean"])
    for key in ("layer.weight", "layer.bias", "threshold"):
        torch.testing.assert_close(saved(6)[key], expected(6)[key])
        for rank in ranks:
            torch.testing.assert_close(rank["state"][key], ddp["state"][key])


@pytest.mark.cases("diloco-on_validation_end")
@pytest.mark.parametrize("hook", HOOKS)
@pytest.mark.parametrize("name", ["outer step", "diloco", "diloco, auto", "adagrad"])
def test_no_momentum_or_server_repeats_what_a_hook_writes_also_after_a_resume(tmp_path, name, hook):
    def nudge(module, hook):
        if module.global_step == 3:
            module.layer.weight.data[0, 0] += 2**-10

    torch.manual_seed(0)
    expected = Constant(0).layer.weight.detach()
    expected[0, 0] += 2**-10
    for resumes in (None, tmp_path / "0" / name / "step=3.ckpt"):
        callback = Callback() if resumes else calling(nudge, [hook])
        ranks, _ = train(tmp_path / str(int(bool(resumes))), name, callback, lr=0.0, resumes=resumes)
        for rank in ranks:
            torch.testing.assert_close(rank["state"]["layer.weight"], expected, rtol=0, atol=1e-12)


@pytest.mark.cases("on_validation_epoch_start")
@pytest.mark.parametrize("hook", HOOKS)
def test_statistics_that_each_rank_computes_are_saved_as_their_mean(tmp_path, hook):
    def compute(module, hook):
        module.norm.running_mean.fill_(10 + 2 * module.global_rank)

    _, saved = train(tmp_path, "local sgd", calling(compute, [hook]))
    assert saved(6)["norm.running_mean"].tolist() == [11] * 3


class ScheduleFree(torch.optim.Optimizer):
    """Schedule-free SGD (arXiv:2405.15682): it trains at y = 0.1 z + 0.9 x, and ``eval()`` loads the average x."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr, "steps": 0, "trains": False})

    def step(self, closure):
        closure()
        [group] = self.param_groups
        assert group["trains"]
        group["steps"] += 1
        for p in group["params"]:
            z = self.state[p].setdefault("z", p.detach().clone())
            x = (p.data - 0.1 * z) / 0.9
            z.sub_(p.grad, alpha=group["lr"])
            p.data.copy_(0.1 * z + 0.9 * x.lerp(z, 1 / group["steps"]))

    def train(self):
        self._switch(True, 0.1)

    def eval(self):
        self._switch(False, -1 / 9)

    def _switch(self, trains, weight):
        [group] = self.param_groups
        if group["trains"] != trains:
            group["trains"] = trains
            for p, entry in self.state.items():
                p.data.lerp_(entry["z"], weight)


class Free(Constant):
    def configure_optimizers(self):
        optimizer = ScheduleFree(self.parameters(), self.lr)
        optimizer.train()
        return optimizer

    def validation_step(self, batch, batch_idx):
        recorded(self)[self.global_step] = parameters_to_vector(self.parameters())


@pytest.mark.cases("elastic-on_validation_batch_start-on_train_batch_start")
@pytest.mark.parametrize(
    ("start", "end"),
    [
        ("on_validation_batch_start", "on_train_batch_start"),
        ("on_validation_start", "on_validation_end"),
        ("on_validation_epoch_start", "on_validation_epoch_end"),
    ],
)
@pytest.mark.parametrize("name", ["elastic", "local sgd"])
def test_a_schedule_free_optimizer_validates_trains_and_resumes_as_under_ddp(tmp_path, name, start, end):
    def switch(module, hook):
        module.optimizers().eval() if hook == start else module.optimizers().train()

    run = partial(train, callback=calling(switch, [start, end]), model=Free)
    [ddp, _], _ = run(tmp_path, "ddp")
    whole, _ = run(tmp_path, name)
    resumed, _ = run(tmp_path / "resumed", name, resumes=tmp_path / name / "step=6.ckpt")
    for rank in (*whole, *resumed):
        torch.testing.assert_close(rank[12], ddp[12])
        torch.testing.assert_close(rank["state"]["layer.weight"], ddp["state"]["layer.weight"])
