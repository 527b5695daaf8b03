"""From the end of an epoch to the start of the next one, all hooks see the model that was validated or saved."""

from copy import deepcopy

import lightning.pytorch as pl
import pytest
import torch
from helpers.forked_fit import Linear, fit, recorded, regression
from helpers.schemes import strategy_of
from lightning.pytorch import callbacks
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from lightning_gossip.replica.consensus.averaging import Averaging

pytestmark = pytest.mark.forks

REPRODUCIBLE = ["elastic, delay", "elastic, 4 bits", "outer step, delay", "local sgd, delay", "diloco, delay"]
OTHERS = ["asynchronous", "local sgd, auto", "downpour"]
ENDS = ["validation", "checkpoint", "both"]


def train(folder, module, name, end, options=None, more=(), **flags):
    pl.seed_everything(0, verbose=False)
    strategy = DDPStrategy(start_method="fork") if name == "ddp" else strategy_of(name, **options or {})
    saves = [callbacks.ModelCheckpoint(folder, "{epoch}", save_top_k=-1)] if end in ("checkpoint", "both") else []
    flags = {"max_epochs": 3, "num_sanity_val_steps": 0, "enable_checkpointing": bool(saves)} | flags
    if end in ("validation", "both"):
        flags["val"] = DataLoader(regression(8), 4)
    return fit(folder, module(), strategy, callbacks=[*more, *saves], **flags)


def weights(module):
    return parameters_to_vector(module.layer.parameters()).detach().clone()


class Wide(Linear):
    """Has statistics and a buffer that differ between ranks."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Sequential(nn.Linear(3, 300), nn.BatchNorm1d(300), nn.Linear(300, 1)).double()
        self.register_buffer("mean", torch.zeros(3, dtype=torch.float64))

    def training_step(self, batch, batch_idx):
        x, y = batch
        self.mean.lerp_(x.mean(0), 0.1)
        return super().training_step((x - self.mean, y), batch_idx)


class Exports(Wide):
    def note(self, hook):
        recorded(self).setdefault(hook, []).append(deepcopy(self.state_dict()))

    def on_validation_epoch_end(self):
        self.note("validated")

    def on_train_epoch_end(self):
        self.note("ended")


class ExportsAndStarts(Exports):
    def on_train_epoch_start(self):
        self.note("started")


@pytest.mark.cases("diloco, delay-validation", "downpour-checkpoint")
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("name", [*REPRODUCIBLE, *OTHERS])
def test_the_hooks_see_what_was_validated_and_saved(tmp_path, name, end):
    first, second = train(tmp_path, ExportsAndStarts, name, end)
    exactly = {"rtol": 0, "atol": 0}
    torch.testing.assert_close(first["ended"], second["ended"], **exactly)
    torch.testing.assert_close(second["ended"][:-1], second["started"][1:], **exactly)
    if end != "checkpoint":
        torch.testing.assert_close(second["ended"], second["validated"], **exactly)
    if end != "validation":
        saved = [torch.load(tmp_path / f"epoch={epoch}.ckpt")["state_dict"] for epoch in range(3)]
        torch.testing.assert_close(second["ended"], saved, **exactly)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "options", "flags"),
    [
        pytest.param("downpour", {"load_balancing": True}, {}, id="load balancing"),
        pytest.param("elastic", {"min_replicas": 1}, {}, id="fault tolerance"),
        pytest.param("elastic", {"replica_size": 2}, {"devices": 4}, id="replica size"),
        pytest.param("elastic", {}, {"use_distributed_sampler": False}, id="uneven shards"),
        pytest.param("asynchronous", {}, {"use_distributed_sampler": False}, id="uneven, asynchronous"),
        pytest.param("elastic", {}, {"max_steps": 9, "val_check_interval": 3}, id="max_steps"),
    ],
)
def test_the_end_of_any_epoch_sees_the_validated_model(tmp_path, name, options, flags):
    class Uneven(Exports):
        has_own_data = True

        def train_dataloader(self):
            is_short = self.global_rank == 1 and "use_distributed_sampler" in flags
            return DataLoader(regression(16 if is_short else 48), 4)

    for rank in train(tmp_path, Uneven, name, "validation", options, **flags):
        torch.testing.assert_close(rank["ended"][-1], rank["validated"][-1], rtol=0, atol=0)
        torch.testing.assert_close(rank["ended"][0], rank["validated"][int("max_steps" in flags)], rtol=0, atol=0)


@pytest.mark.long
def test_a_stop_after_a_validation_within_the_epoch_sees_that_model(tmp_path):
    class Stops(Exports):
        def on_validation_end(self):
            self.trainer.should_stop = True

    for rank in train(tmp_path, Stops, "elastic, delay", "validation", val_check_interval=4):
        torch.testing.assert_close(rank["ended"], rank["validated"], rtol=0, atol=0)


@pytest.mark.cases("elastic, 4 bits-checkpoint")
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("name", REPRODUCIBLE)
def test_hooks_that_only_read_change_no_bit_and_send_nothing_more(tmp_path, name, end, monkeypatch):
    class Counts(pl.Callback):
        def on_train_end(self, trainer, module):
            recorded(module)["sent"] = sum(calls)

    def counting(self, own, found, out):
        calls.append(bool(own.keys() & found.differing))
        return average(self, own, found, out)

    calls, average = [], Averaging.average
    monkeypatch.setattr(Averaging, "average", counting)
    without, reading = (train(tmp_path, each, name, end, more=[Counts()])[1] for each in (Wide, ExportsAndStarts))
    torch.testing.assert_close(reading["state"], without["state"], rtol=0, atol=0)
    assert reading["sent"] == without["sent"] >= 3


@pytest.mark.cases("local sgd, delay")
@pytest.mark.parametrize("name", ["ddp", "elastic, delay", "local sgd, delay", "downpour"])
def test_the_hook_exports_the_consensus_model_without_a_validation_or_a_checkpoint(tmp_path, name):
    class Plain(Linear):
        def on_train_epoch_end(self):
            recorded(self).setdefault("ended", []).append(deepcopy(self.state_dict()))

    first, second = train(tmp_path, Plain, name, "nothing")
    torch.testing.assert_close(first["ended"], second["ended"], rtol=0, atol=0)
    torch.testing.assert_close(first["ended"][-1], first["state"])


def test_the_hook_sees_the_replica_on_request(tmp_path):
    class Trained(Exports):
        def on_train_batch_end(self, outputs, batch, batch_idx):
            if self.trainer.is_last_batch:
                self.note("trained")

    for rank in train(tmp_path, Trained, "elastic, delay", "both", {"evaluate": "replica"}):
        torch.testing.assert_close(rank["ended"], rank["trained"], rtol=0, atol=0)


@pytest.mark.cases("diloco, delay")
@pytest.mark.parametrize("name", ["ddp", "diloco", "outer step", *REPRODUCIBLE, *OTHERS])
def test_what_the_hook_writes_stays(tmp_path, name):
    class Writes(Wide):
        def __init__(self):
            super().__init__()
            self.target = deepcopy(self.layer).requires_grad_(False)

        def on_train_epoch_end(self):
            self.target.load_state_dict(self.layer.state_dict())
            self.layer[0].weight.data[self.current_epoch] = 0

        def on_train_batch_start(self, batch, batch_idx):
            if self.current_epoch and not batch_idx:
                assert not self.layer[0].weight[self.current_epoch - 1].any()
                recorded(self).setdefault("targets", []).append(self.target[2].weight.clone())

    first, second = train(tmp_path, Writes, name, "both")
    torch.testing.assert_close(first["targets"], second["targets"], rtol=0, atol=0)
    saved = torch.load(tmp_path / "epoch=2.ckpt")["state_dict"]
    has_late_outer_step = name in ("outer step, delay", "diloco, delay")  # the end of training applies it
    for state in [saved] if has_late_outer_step else [saved, second["state"]]:
        assert not state["layer.0.weight"][2].any()
        torch.testing.assert_close(state["target.2.weight"], state["layer.2.weight"])


@pytest.mark.cases("elastic, delay-on_train_epoch_end")
@pytest.mark.parametrize("hook", ["on_validation_epoch_end", "on_train_epoch_end"])
@pytest.mark.parametrize("name", ["elastic, delay", "diloco", "downpour"])
def test_a_checkpoint_does_not_average_away_what_rank_0_has_written_for_the_next_epoch(tmp_path, name, hook):
    class Restores(Linear):
        def write(self):
            if self.global_rank == 0:
                self.layer.bias.data.fill_(7)

        def on_train_epoch_start(self):
            self.trainer.strategy.adopt_rank_zero()

        def on_train_batch_start(self, batch, batch_idx):
            if self.current_epoch and not batch_idx:
                recorded(self).setdefault("biases", []).append(self.layer.bias.item())

    setattr(Restores, hook, Restores.write)
    assert [rank["biases"] for rank in train(tmp_path, Restores, name, "both")] == [[7, 7]] * 2
    assert train(tmp_path, Restores, name, "validation", ckpt_path=tmp_path / "epoch=1.ckpt")[1]["biases"] == [7]


@pytest.mark.long
def test_a_small_change_in_half_precision_stays_after_a_validation(tmp_path):
    class Prunes(Wide):
        def on_train_epoch_end(self):
            self.layer[0].weight.data[self.current_epoch] = 0

        def on_train_batch_start(self, batch, batch_idx):
            assert batch_idx or not self.current_epoch or not self.layer[0].weight[self.current_epoch - 1].any()

    train(tmp_path, Prunes, "local sgd, delay", "validation", precision="bf16-true")


@pytest.mark.cases("diloco, delay-on_validation_start-on_train_epoch_start")
@pytest.mark.parametrize(
    ("start", "end"),
    [
        ("on_validation_start", "on_train_epoch_end"),
        ("on_validation_start", "on_train_epoch_start"),
        ("on_train_epoch_end", "on_train_epoch_start"),
    ],
)
@pytest.mark.parametrize("name", ["elastic, delay", "outer step, delay", "diloco, delay"])
def test_an_average_that_is_swapped_in_and_out_within_the_window_leaves_no_trace(tmp_path, name, start, end):
    class Swaps(Wide):
        kept = None

        def swap_in(self):
            if self.current_epoch < 2:
                self.kept = weights(self)
                nn.utils.vector_to_parameters(self.kept * 0.9 + self.global_rank, self.layer.parameters())

        def swap_out(self):
            if self.kept is not None:
                nn.utils.vector_to_parameters(self.kept, self.layer.parameters())
            self.kept = None

    setattr(Swaps, start, Swaps.swap_in)
    setattr(Swaps, end, Swaps.swap_out)
    swapped, plain = (train(tmp_path, each, name, "both")[1]["state"] for each in (Swaps, Wide))
    torch.testing.assert_close(swapped, plain, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.parametrize("name", ["ddp", "elastic, delay", "local sgd, delay"])
def test_lightnings_pruning_gives_all_ranks_one_mask(tmp_path, name):
    class Pruned(Linear):
        def __init__(self):
            super().__init__()
            self.layer = nn.Sequential(nn.Linear(3, 300), nn.Tanh(), nn.Linear(300, 1)).double()

        def on_train_batch_start(self, batch, batch_idx):
            if self.current_epoch and not batch_idx:
                recorded(self).setdefault("masks", []).append(self.layer[0].weight_mask.clone())

    pruning = callbacks.ModelPruning("l1_unstructured", amount=0.3, use_lottery_ticket_hypothesis=False)
    first, second = train(tmp_path, Pruned, name, "validation", more=[pruning])
    torch.testing.assert_close(first["masks"], second["masks"], rtol=0, atol=0)


class TwoSets(torch.optim.SGD):
    """Its weights to evaluate are larger by 1."""

    is_training = True

    def eval(self):
        self.switch(False)

    def train(self):
        self.switch(True)

    def switch(self, is_training):
        for parameter in self.param_groups[0]["params"]:
            parameter.data += self.is_training - is_training
        self.is_training = is_training


@pytest.mark.long
@pytest.mark.parametrize("end", ["checkpoint", "both"])
@pytest.mark.parametrize("name", ["ddp", "elastic, delay", "downpour"])
def test_a_schedule_free_optimizer_saves_the_weights_to_evaluate(tmp_path, name, end):
    class Free(Linear):
        def configure_optimizers(self):
            return TwoSets(self.parameters(), 0)

        def on_train_epoch_start(self):
            self.trainer.optimizers[0].train()

        def on_train_batch_start(self, batch, batch_idx):
            recorded(self).setdefault("trained", []).append(weights(self))

        def on_train_epoch_end(self):
            self.trainer.optimizers[0].eval()

    first, _ = train(tmp_path, Free, name, end)
    initial = first["trained"][0]
    torch.testing.assert_close(first["trained"], [initial] * 18)
    for state in (first["state"], torch.load(tmp_path / "epoch=1.ckpt")["state_dict"]):
        torch.testing.assert_close(parameters_to_vector(state.values()), initial + 1)


@pytest.mark.long
@pytest.mark.parametrize("name", ["elastic, delay", "diloco, delay"])
@pytest.mark.parametrize("at_end", [True, False], ids=["after the hook", "before the hook"])
def test_a_run_resumes_exactly_from_a_checkpoint_within_the_window(tmp_path, name, at_end):
    class Shrinks(Wide):
        def on_train_epoch_end(self):
            self.layer[2].weight.data *= 0.5

    saves = callbacks.ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, save_on_train_epoch_end=at_end)
    whole = train(tmp_path, Shrinks, name, "validation", more=[saves], enable_checkpointing=True)
    resumed = train(tmp_path, Shrinks, name, "validation", ckpt_path=tmp_path / "epoch=0.ckpt")
    torch.testing.assert_close(resumed[1]["state"], whole[1]["state"], rtol=0, atol=0)
