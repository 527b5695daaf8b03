"""From a signal or an exception to the emergency checkpoint, and which checkpoint the next run gets."""

import errno
import multiprocessing
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
import torch
import torch.distributed as dist
from helpers.environments import LEAN
from helpers.failing_fits import (
    STEPS,
    Normalized,
    at,
    common_stops,
    emergencies,
    fitting,
    preempt,
    preempt_at_once,
    spike,
)
from helpers.forked_fit import fit
from helpers.own_nodes import logs_of, run_nodes
from helpers.ports import free_port
from helpers.process_list import kill
from helpers.schemes import strategy_of
from helpers.torchrun_restarts import PROGRAMS, started_in
from helpers.waiting import LIMIT, until
from lightning.pytorch.callbacks import EMAWeightAveraging

from lightning_gossip.checkpointing import disk
from lightning_gossip.trainer import start

pytestmark = [pytest.mark.forks, pytest.mark.faults]

BOTH = (0, 1)


def preempt_all(step, hook="on_train_batch_end"):
    return at(step, lambda trainer: (dist.barrier(), preempt_at_once(trainer)), hook, BOTH)


@pytest.mark.cases("disk")
@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "full"), torch.AcceleratorError("x")], ids=["disk", "device"])
def test_the_others_continue_if_only_the_write_of_rank_0_fails(tmp_path, error):
    def plant(trainer):
        save, coordinator = disk._save, trainer.strategy.coordinator

        def failing(*_):
            until((tmp_path / "writing").exists)
            raise error

        def slow(*args):
            (tmp_path / "writing").touch()
            until(lambda: coordinator.lost or coordinator.has_left(0, sys.maxsize))
            save(*args)

        disk._save = slow if trainer.global_rank else failing

    _, survivor = run_nodes(tmp_path, "aa", fitting(at(1, plant, ranks=BOTH), options={"min_replicas": 1}))
    assert survivor, logs_of(tmp_path, 1)
    assert torch.load(tmp_path / "a/saved/last.ckpt")["global_step"] > STEPS
    assert len(list(tmp_path.glob("a/saved/*.replicas/*"))) == 2, "nothing is left of the failed save"


def kill_workers(_):
    for worker in [psutil.Process(child.pid) for child in multiprocessing.active_children()]:
        worker.kill()
        until(lambda worker=worker: worker.status() == psutil.STATUS_ZOMBIE)


@pytest.mark.cases("on_save_checkpoint")
@pytest.mark.parametrize("hook", ["on_train_batch_end", "on_exception", "on_save_checkpoint"])
def test_dataloader_workers_that_die_with_sigterm_do_not_prevent_the_checkpoint(tmp_path, hook):
    run_nodes(tmp_path, "ab", fitting(at(2, preempt), at(2, kill_workers, hook), workers=2))
    [path] = common_stops(tmp_path / "a") + emergencies(tmp_path / "a")
    assert path.name.startswith("last-")
    assert "SIGTERMException" in logs_of(tmp_path, 0).splitlines()[-1]


@pytest.mark.long
@pytest.mark.launches
def test_sigterm_to_torchrun_saves_with_dataloader_workers(tmp_path, tmp_path_factory):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1"]
    command = [*torchrun, f"--master-port={free_port()}", PROGRAMS / "preempted.py"]
    environment = LEAN | {"TMPDIR": str(tmp_path_factory.mktemp("t"))}  # short enough for the fork server's socket
    with (tmp_path / "printed").open("w") as printed:
        agent = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=printed, stderr=printed)
    try:
        until(lambda: len(list(tmp_path.glob("training_*"))) == 2 or agent.poll() is not None, look=0.1)
        agent.terminate()
        agent.wait(LIMIT)
        until(lambda: not started_in(tmp_path), look=0.1)
    finally:
        kill(started_in(tmp_path))
    output = (tmp_path / "printed").read_text()
    assert len(common_stops(tmp_path) + emergencies(tmp_path)) == 1, output
    assert "No emergency checkpoint" not in output
    assert "may be damaged" not in output


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_further_signal_does_not_interrupt_the_save(tmp_path, number):
    def body(rank):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        fitting(at(2, spike), at(2, lambda _: signal.raise_signal(number), "on_save_checkpoint"))(rank)

    run_nodes(tmp_path, "a", body)
    assert torch.load(*emergencies(tmp_path))["global_step"] == 2


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["elastic", "diloco", "local sgd, auto", "asynchronous", "downpour"])
def test_weights_and_their_average_resume_unswapped_after_sigterm_in_a_validation(tmp_path, scheme):
    def save(name, *models):
        torch.save([list(model.parameters()) for model in models], tmp_path / name)

    def replica(trainer):
        with trainer.strategy.running.consensus.swap.aside():
            save("replica", trainer.lightning_module)

    def validated(trainer):
        save("average", trainer.lightning_module)

    def resumed(trainer):
        save("after", trainer.lightning_module, trainer.callbacks[0]._average_model)

    in_batch = "on_validation_batch_start"
    stop = at(STEPS, replica, "on_validation_start"), at(STEPS, validated, in_batch), preempt_all(STEPS, in_batch)
    for callbacks in (stop, [at(STEPS, resumed, "on_train_start")]):
        run_nodes(tmp_path, "ab", fitting(EMAWeightAveraging(decay=0.9), *callbacks, scheme=scheme))
    before = torch.load(tmp_path / "replica") + torch.load(tmp_path / "average")
    torch.testing.assert_close(torch.load(tmp_path / "after"), before, rtol=0, atol=0)


def scale_weights(trainer):
    for parameter in trainer.lightning_module.parameters():
        parameter.data.mul_(100)


def press_ctrl_c_twice(*_):
    signal.raise_signal(signal.SIGINT)
    time.sleep(1.1)  # else the two count as one
    signal.raise_signal(signal.SIGINT)


def interrupt_optimizer(trainer):
    trainer.optimizers[0].register_step_post_hook(press_ctrl_c_twice)


def spoil_statistics(trainer):
    trainer.lightning_module.layer[0].running_var.fill_(torch.nan)


SUSPECT = {
    "own exception": ([at(8, scale_weights), at(8, spike)], {}, "this rank raised ValueError"),
    "peer's exception": ([at(8, spike, ranks=(1,))], {}, "because rank 1 stopped"),
    "too few left": ([at(8, spike, ranks=(1,))], {"options": {"min_replicas": 2}}, "because rank 1 left"),
    "then terminated": ([at(7, spike, ranks=(1,)), at(10, preempt)], {"options": {"min_replicas": 1}}, "because rank"),
    "NaN statistics": ([at(8, spoil_statistics), at(8, spike)], {}, "running_var' has NaN"),
    "save_on_exception": ([at(8, spoil_statistics), at(8, spike)], {"saving": {"save_on_exception": True}}, "has NaN"),
    "half an update": ([at(8, interrupt_optimizer, ranks=BOTH)], {}, "interrupted an update"),
    "unknown swap": (
        [at(12, scale_weights, "on_validation_start", BOTH), preempt_all(12, "on_validation_batch_start")],
        {},
        "a hook has replaced the weights",
    ),
    "no progress": ([preempt_all(STEPS, "on_train_epoch_start")], {}, "Saved an emergency"),
    "server optimizer": ([at(8, preempt_at_once)], {"scheme": "downpour, adagrad"}, "Saved an emergency"),
}


@pytest.mark.cases("peer's exception")
@pytest.mark.parametrize("case", SUSPECT)
def test_last_is_the_regular_checkpoint_unless_the_emergency_checkpoint_is_better(tmp_path, case):
    faults, settings, message = SUSPECT[case]
    run_nodes(tmp_path, "ab", fitting(*faults, **settings))
    logged, kept = logs_of(tmp_path, 0), emergencies(tmp_path)
    note = at(STEPS, lambda trainer: (tmp_path / "loaded").write_text(Path(trainer.ckpt_path).name), "on_train_start")
    for rank in run_nodes(tmp_path, "ab", fitting(note, **settings)):
        assert rank["first"] == STEPS
        assert all(value.isfinite().all() for value in rank["state"].values())
    assert (tmp_path / "loaded").read_text() == "last.ckpt"
    assert message in logged
    assert emergencies(tmp_path) == kept, "no run has resumed from them"


class Slow(Normalized):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.001)


@pytest.mark.long
def test_diloco_learns_as_fast_through_ten_preemptions_and_leaves_no_file(tmp_path):
    settings = {"scheme": "diloco", "options": {"period": 3, "outer_warmup": 0}, "max_epochs": 11, "module": Slow}
    unbroken, _ = run_nodes(tmp_path, "xy", fitting(**settings))
    for epoch in range(1, 11):
        run_nodes(tmp_path, "ab", fitting(preempt_all(epoch * STEPS + 1), **settings))
    resumed, _ = run_nodes(tmp_path, "ab", fitting(**settings))
    assert resumed["first"] == 10 * STEPS + 1
    assert resumed["loss"] == pytest.approx(unbroken["loss"], rel=0.1)
    assert emergencies(tmp_path) == []


@pytest.mark.long
def test_the_launcher_waits_for_a_slow_save_and_reports_the_cause(tmp_path, monkeypatch):
    """Rank 0 has nothing to save, and so exits long before the rank that has raised."""
    monkeypatch.setattr(start, "grace_of", lambda timeout: 3.0)
    slow = at(2, lambda _: time.sleep(16), "on_save_checkpoint", (1,))  # not a hang guard
    faults = [at(2, spoil_statistics), at(2, spike, ranks=(1,)), slow]
    with pytest.raises(Exception, match=r"(?s)Process 1 terminated.*in spike"):
        fit(tmp_path, Normalized(), strategy_of("elastic"), callbacks=faults, enable_checkpointing=True, max_epochs=1)
    assert torch.load(*emergencies(tmp_path))["global_step"] == 2
