"""Scripts that are preempted, killed or stuck at an awkward moment."""

import ctypes
import multiprocessing
import os
import signal
import sys
import threading
import time
from pathlib import Path

import pytest
import torch
from helpers.failing_fits import STEPS, Normalized, at, emergencies, fitting, preempt, preempt_at_once, spike
from helpers.own_nodes import logs_of, run_nodes
from helpers.waiting import LIMIT, SOON
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging

from lightning_gossip.host.signals import Signals
from lightning_gossip.trainer.launch import blocked_ranks

pytestmark = [pytest.mark.forks, pytest.mark.faults]


@pytest.mark.cases("exit 0-setup")
@pytest.mark.parametrize("hook", ["setup", "on_train_start"])
@pytest.mark.parametrize(
    "handler", [lambda *_: sys.exit(0), lambda *_: sys.exit(1), spike], ids=["exit 0", "exit 1", "raise"]
)
def test_last_resumes_where_the_scripts_own_handler_has_ended_it(tmp_path, handler, hook):
    install = at(0, lambda _: signal.signal(signal.SIGTERM, handler), hook)
    run_nodes(tmp_path, "ab", fitting(install, at(STEPS + 3, preempt)))
    assert [file.name[:5] for file in emergencies(tmp_path)] == ["last-"] * 2
    assert [rank["first"] for rank in run_nodes(tmp_path, "ab", fitting())] == [STEPS + 3] * 2


class WithMissingValues(Normalized):
    def __init__(self):
        super().__init__()
        self.register_buffer("running_mean", torch.full((2,), torch.nan))
        self.register_buffer("recalls", torch.zeros(2))

    def on_train_batch_end(self, *_):
        self.running_mean[0] = 1.0
        self.recalls.copy_(torch.tensor([1.0, 0.0]) / torch.tensor([2.0, 0.0]))


def test_buffers_with_missing_values_train_and_are_saved(tmp_path):
    run_nodes(tmp_path, "ab", fitting(at(3, preempt_at_once), module=WithMissingValues))
    assert len(emergencies(tmp_path)) == 2
    for rank in run_nodes(tmp_path, "ab", fitting(module=WithMissingValues)):
        assert rank["first"] == 3
        assert rank["state"]["running_mean"].isnan().tolist() == [False, True]


class WithRoundingNoise(Normalized):
    """Has a parameter in which the replicas differ only by rounding, as in a bias before BatchNorm."""

    def __init__(self):
        super().__init__()
        self.still = torch.nn.Parameter(torch.tensor([1e6, 0.0]))

    def training_step(self, batch, batch_idx):
        return super().training_step(batch, batch_idx) + 1e-4 * (1 + self.global_rank) * self.still[1]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05, momentum=0.9)  # weight decay would move `still`


@pytest.mark.long
def test_an_average_that_partly_equals_the_consensus_model_is_swapped_back(tmp_path):
    callbacks = EMAWeightAveraging(decay=0.5), at(STEPS, preempt_at_once, "on_validation_epoch_start")
    run_nodes(tmp_path, "ab", fitting(*callbacks, module=WithRoundingNoise))
    assert [file.name[:5] for file in emergencies(tmp_path)] == ["last-"] * 2


def die(trainer):
    trainer.strategy.running.membership.report_lost(trainer.global_rank, "killed")  # as a launcher would
    os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.cases("2-1.0-elastic")
@pytest.mark.parametrize("scheme", ["elastic", "diloco, delay", "local sgd, auto", "downpour"])
@pytest.mark.parametrize(("epochs", "interval"), [(1, 1.0), (2, 1.0), (1.5, 0.5), (2, 0.5)])
def test_a_resumed_run_makes_up_only_for_its_last_validation(tmp_path, scheme, epochs, interval):
    def run(*faults):
        options = {
            "scheme": scheme,
            "val_check_interval": interval,
            "saving": {"monitor": "val_loss", "save_top_k": -1},
        }
        return run_nodes(tmp_path, "ab", fitting(EMAWeightAveraging(decay=0.5), *faults, **options))

    assert run(at(int(epochs * STEPS), die, "on_validation_batch_start", ranks=(1,))) == [None, None]
    first, _ = run()
    every, saved = int(interval * STEPS), tmp_path / "a" / "saved"
    steps = [step for step in range(every, 2 * STEPS, every) if step != epochs * STEPS] + [2 * STEPS]
    names = [f"epoch={(step - 1) // STEPS}-step={step}.ckpt" for step in steps]
    assert {file.name for file in saved.glob("epoch*.ckpt")} == set(names)
    assert first["first"] == epochs * STEPS
    averaged = torch.load(saved / names[-1])["state_dict"]
    torch.testing.assert_close(first["state"]["layer.1.weight"], averaged["layer.1.weight"])


class AveragesLosses(Normalized):
    def on_train_epoch_start(self):
        self.losses = []

    def training_step(self, batch, batch_idx):
        self.losses.append((loss := super().training_step(batch, batch_idx)).item())
        return loss

    def on_validation_epoch_end(self):
        if not self.trainer.sanity_checking:
            self.log("epoch_loss", sum(self.losses) / len(self.losses))


def test_a_resumed_run_trains_before_it_validates(tmp_path):
    run_nodes(tmp_path, "ab", fitting(at(STEPS, preempt_at_once, "on_validation_batch_start"), module=AveragesLosses))
    resumed = run_nodes(tmp_path, "ab", fitting(module=AveragesLosses))
    assert None not in resumed, logs_of(tmp_path, 0)
    assert [(rank["first"], rank["last"]) for rank in resumed] == [(STEPS, 2 * STEPS)] * 2


@pytest.mark.cases("on_validation_epoch_end-raise-1")
@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("failure", [spike, die], ids=["raise", "die"])
@pytest.mark.parametrize("hook", ["on_validation_epoch_end", "on_save_checkpoint", "on_train_end"])
def test_a_make_up_that_has_failed_does_not_block_the_next_resume(tmp_path, hook, failure, rank):
    run_nodes(tmp_path, "ab", fitting(at(2 * STEPS, preempt_at_once, "on_validation_batch_start")))
    saved = torch.load(emergencies(tmp_path / "a")[0])["state_dict"]
    failing = fitting(at(2 * STEPS, failure, hook, ranks=(rank,)), num_sanity_val_steps=0)
    assert run_nodes(tmp_path, "ab", failing) == [None, None]
    resumed = run_nodes(tmp_path, "ab", failing)
    assert None not in resumed, logs_of(tmp_path, rank)
    # before `on_train_end`, the make-up has saved a regular checkpoint, which the next run prefers
    assert hook == "on_train_end" or "only loads the checkpoint" in logs_of(tmp_path, 0)
    for each in resumed:
        assert each["last"] == 2 * STEPS
        torch.testing.assert_close(each["state"]["layer.1.weight"], saved["layer.1.weight"])


def note(trainer):
    Path(f"validated_{trainer.global_step}").touch()


def test_a_handler_that_sets_should_stop_adds_no_validation(tmp_path):
    def install(trainer):
        signal.signal(signal.SIGTERM, lambda *_: setattr(trainer, "should_stop", True))

    def run(*callbacks):
        stopping = EarlyStopping("val_loss", patience=1, min_delta=100)
        return run_nodes(tmp_path, "ab", fitting(stopping, *callbacks, val_check_interval=0.5))

    step = STEPS // 2 + 1  # between the first two validations
    preemption = at(0, install, "setup", ranks=(0, 1)), at(step, preempt, ranks=(0, 1))
    assert run(*preemption, at(step, note, "on_validation_end")) == [None, None]
    assert list(tmp_path.rglob("validated_*")) == []
    assert [(rank["first"], rank["last"]) for rank in run()] == [(step, STEPS)] * 2


@pytest.mark.cases("on_validation_batch_start")
@pytest.mark.parametrize("hook", ["on_train_batch_end", "on_validation_batch_start"])
def test_a_slow_metric_that_begins_after_the_signal_is_interrupted(tmp_path, monkeypatch, hook):
    def compute(trainer):
        blocked_ranks.DEADLINE = 0
        threading.Event().wait(SOON)
        note(trainer)

    monkeypatch.setattr(blocked_ranks, "DEADLINE", LIMIT)
    callbacks = at(STEPS, preempt, hook, ranks=(0, 1)), at(STEPS, compute, "on_validation_epoch_end")
    assert run_nodes(tmp_path, "ab", fitting(*callbacks)) == [None, None]
    assert list(tmp_path.rglob("validated_*")) == []
    assert [file.name[:5] for file in emergencies(tmp_path)] == ["last-"] * 2
    assert [rank["first"] for rank in run_nodes(tmp_path, "ab", fitting())] == [STEPS] * 2


class Improving(Normalized):
    def on_validation_epoch_end(self):
        self.log("score", (2.0, 1.0, 3.0)[self.current_epoch])


def press_ctrl_c(*_):
    signal.raise_signal(signal.SIGINT)
    time.sleep(1.1)  # else the two count as one
    signal.raise_signal(signal.SIGINT)


@pytest.mark.cases("Ctrl-C-best")
@pytest.mark.parametrize("file", ["best", "newest", "last"])
@pytest.mark.parametrize("fault", [press_ctrl_c, preempt_at_once, spike], ids=["Ctrl-C", "SIGTERM", "exception"])
def test_a_resumed_callback_names_only_files_that_exist(tmp_path, fault, file):
    def interrupt(trainer):
        if not trainer.interrupted and (file != "last" or trainer.checkpoint_callback.last_model_path):
            fault(trainer)

    def check(trainer):
        saver = trainer.checkpoint_callback
        names = {saver.best_model_path, saver.kth_best_model_path, saver.last_model_path, *saver.best_k_models}
        assert saver.best_model_path
        assert [name for name in names if name and not os.path.exists(name)] == []

    step = STEPS if file == "last" else 2 * STEPS
    settings = {"module": Improving, "max_epochs": 3, "saving": {"monitor": "score"} if file == "best" else {}}
    interruption = at(step, interrupt, "on_save_checkpoint", ranks=(0, 1))
    assert run_nodes(tmp_path, "aa", fitting(interruption, **settings)) == [None, None]
    [path] = emergencies(tmp_path)
    resumed = run_nodes(tmp_path, "aa", fitting(at(step, check, "on_train_start"), path=path, **settings))
    assert None not in resumed, logs_of(tmp_path, 0)


class OnPlateau(Normalized):
    def on_validation_epoch_end(self):
        self.log("constant", 1.0)


@pytest.mark.cases("1.0-2", "1.0-4")
@pytest.mark.parametrize("validation", [2, 4])
@pytest.mark.parametrize("interval", [1.0, 0.5, 2])
def test_early_stopping_ends_a_resumed_run_at_the_same_step(tmp_path, interval, validation):
    def run(*faults):
        stopping = EarlyStopping("constant", patience=3, check_on_train_epoch_end=False)
        body = fitting(stopping, *faults, module=OnPlateau, max_epochs=9, val_check_interval=interval)
        return run_nodes(tmp_path, "ab", body)

    every = interval if isinstance(interval, int) else int(interval * STEPS)
    assert run(at(validation * every, preempt_at_once, "on_validation_end")) == [None, None]
    assert [(rank["first"], rank["last"]) for rank in run()] == [(validation * every, 4 * every)] * 2
    assert torch.load(tmp_path / "a/saved/last.ckpt")["global_step"] == 4 * every


@pytest.mark.cases("limit")
@pytest.mark.parametrize("end", ["Ctrl-C", "limit"])
def test_a_rank_that_hangs_in_native_code_while_it_saves_can_be_ended(tmp_path, monkeypatch, end):
    def press_twice():
        for _ in range(2):
            time.sleep(2)
            (tmp_path / "alive").write_text(str(_))
            os.kill(os.getpid(), signal.SIGINT)

    def hang(_):
        if end == "Ctrl-C":
            threading.Thread(target=press_twice).start()
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        ctypes.CDLL(None).sleep(int(2 * LIMIT))

    if end == "limit":
        shield = Signals.shield
        monkeypatch.setattr(Signals, "shield", lambda self, *limit: shield(self, *(0.5 for _ in limit)))
    run_nodes(tmp_path, "ab", fitting(at(3, spike), at(3, hang, "on_save_checkpoint")))
    assert ("pressed again" if end == "Ctrl-C" else "within 0.5 s") in logs_of(tmp_path, 0)
    assert end == "limit" or (tmp_path / "alive").read_text() == "1"


@pytest.mark.cases("2")
@pytest.mark.parametrize("size", [2, 5])
def test_the_ranks_of_a_preempted_replica_leave_ddps_all_reduce(tmp_path, size):
    in_step, stopped = multiprocessing.Barrier(size), multiprocessing.Barrier(2 * size)

    def preempt_later(trainer):
        in_step.wait(LIMIT)
        preempt_at_once(trainer)

    waiting = at(3, lambda _: in_step.wait(LIMIT), "on_train_batch_start", range(size, 2 * size - 1))
    train = fitting(waiting, at(3, preempt_later, ranks=(2 * size - 1,)), options={"replica_size": size})

    def body(rank):
        with pytest.raises(SystemExit):
            train(rank)
        return stopped.wait(2 * SOON)  # an exit would close gloo's connections, but not NCCL's

    assert None not in run_nodes(tmp_path, "a" * size + "b" * size, body)
    assert [file.name[:5] for file in emergencies(tmp_path)] == ["last-"] * 2


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["elastic", "diloco"])
def test_a_script_fits_again_after_a_stop_has_closed_the_group_of_a_replica(tmp_path, scheme):
    in_step, stopped = multiprocessing.Barrier(2), multiprocessing.Barrier(4)

    def spike_later(_):
        in_step.wait(LIMIT)
        spike()

    waiting = at(STEPS + 3, lambda _: in_step.wait(LIMIT), "on_train_batch_start", (2,))
    settings = {"scheme": scheme, "options": {"replica_size": 2}}

    def body(rank):
        with pytest.raises(Exception, match="the loss has spiked"):
            fitting(waiting, at(STEPS + 3, spike_later, ranks=(3,)), **settings)(rank)
        stopped.wait(LIMIT)
        return fitting(**settings)(rank)

    results = run_nodes(tmp_path, "aabb", body)
    assert None not in results, logs_of(tmp_path, 2)
    assert [result["first"] for result in results] == [STEPS] * 4
    torch.testing.assert_close(results[0]["state"], results[3]["state"], rtol=0, atol=0)
