"""Rules of CUDA and NCCL around a run: forks, exits, missing libraries, and kernels that never end."""

import atexit
import gc
import multiprocessing

import pytest
import torch
import torch.distributed as dist
from gpu_fits import Network, loader, started, train
from helpers.failing_fits import at, emergencies, fitting, preempt_at_once
from helpers.forked_fit import recorded, regression
from helpers.on_device import Accelerator, busy, needs_mock_gpu, on_device, take_peak
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT, TIMEOUT
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

from benchmarks.shared.mock_gpu import streams
from benchmarks.shared.trainer import make_trainer
from lightning_gossip import DownpourStrategy
from lightning_gossip.membership import fixed

pytestmark = [pytest.mark.device, needs_mock_gpu]

MODEL_BYTES = 8 * 64 * 64


class Logging(Network):
    first = None

    def training_step(self, batch, index):
        self.log("loss", loss := super().training_step(batch, index), sync_dist=True)
        return loss


WITH_MORE_STATE = {
    "asynchronous, outer step, 4 bits": ("outer step", {"asynchronous": True, "wire_dtype": "int4"}),
    "orthogonalize": ("elastic, period", {"orthogonalize": True}),
}


@pytest.mark.cases("elastic")
@pytest.mark.parametrize(
    "scheme",
    [
        "elastic",
        "pull, links",
        "elastic, 4 bits",
        "outer step",
        "asynchronous",
        "diloco",
        "local sgd, auto",
        "downpour",
        *WITH_MORE_STATE,
    ],
)
def test_closing_frees_events_and_buffers_without_the_garbage_collector(tmp_path, scheme):
    def body():
        gc.disable()
        name, options = WITH_MORE_STATE.get(scheme, (scheme, {}))
        strategy, model = strategy_of(name, start_method="popen", **options), Logging()
        trainer = make_trainer(accelerator=Accelerator(), strategy=strategy, devices=2, max_epochs=1)
        trainer.fit(model, loader(96), loader(8))
        take_peak()
        # on the mock GPU, moving a module creates new parameters, and the optimizer keeps the old ones
        left = take_peak() - sum(parameter.nbytes for parameter in model.parameters())
        trainer.test(model, DataLoader(regression(8), 4, num_workers=1), verbose=False)
        return left

    assert max(on_device(lambda: started(tmp_path, 2, body))) < MODEL_BYTES / 10


@pytest.mark.cases("None")
@pytest.mark.parametrize("backend", [None, "nccl"])
def test_after_ctrl_c_a_rank_exits_while_the_launching_rank_waits_for_it(tmp_path, backend):
    def interrupt(_):
        raise KeyboardInterrupt

    def body(rank):
        atexit._clear()
        with pytest.raises(SystemExit):
            fit(rank)
        if rank == 1:
            atexit._run_exitfuncs()
            has_exited.set()
        return has_exited.wait(LIMIT) and dist.is_initialized()

    has_exited, options = multiprocessing.Event(), {"process_group_backend": backend}
    fit = fitting(at(2, interrupt), module=Logging, accelerator=Accelerator(), options=options)
    assert on_device(lambda: run_nodes(tmp_path, "aa", body)) == [True, False]


def test_a_server_optimizer_does_not_use_cuda():
    assert "Adam" in on_device(lambda: str(DownpourStrategy(server_optimizer=torch.optim.Adam).hyperparameters))


@pytest.mark.cases("elastic")
@pytest.mark.parametrize("scheme", ["elastic", "downpour"])
def test_without_nccl_the_default_is_gloo(tmp_path, scheme):
    def without_nccl():
        dist.is_nccl_available = lambda: False
        return train(tmp_path, strategy_of(scheme), max_epochs=1)

    assert sum(rank.get("batches", 0) for rank in on_device(without_nccl)) == 12


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["elastic", "pull, links"])
def test_a_rank_whose_kernel_never_ends_is_named_and_exits(tmp_path, scheme):
    def hang(trainer):
        trainer.strategy.running.membership._watchdog._limit = 1.0
        busy(2 * LIMIT)

    fault, options = at(9, hang, "on_train_batch_start", (1,)), {"progress_timeout": TIMEOUT}
    fit = fitting(fault, scheme=scheme, module=Network, accelerator=Accelerator(), options=options)
    assert on_device(lambda: run_nodes(tmp_path, "ab", fit)) == [None, None]
    assert "rank 1 stopped at step 10: it has made no progress" in logs_of(tmp_path, 0)
    assert "its GPU does not finish" in logs_of(tmp_path, 0)


@pytest.mark.long
def test_an_all_reduce_that_a_stop_has_left_on_the_gpu_is_aborted(tmp_path, monkeypatch):
    def wait_in_nccl(trainer):
        busy(2 * LIMIT)
        stream = streams.current_stream()
        dist.ProcessGroup.abort = lambda group: setattr(stream, "done_at", 0.0)
        preempt_at_once(trainer)

    monkeypatch.setattr(fixed, "NCCL_PATIENCE", 0.2, raising=False)
    fault = at(2, wait_in_nccl, ranks=(3,))
    fit = fitting(fault, module=Network, accelerator=Accelerator(), options={"replica_size": 2})
    on_device(lambda: run_nodes(tmp_path, "abcd", fit))
    assert "the all-reduce of its last gradients was aborted" in logs_of(tmp_path, 3)
    assert [file.name.startswith("last-") for file in emergencies(tmp_path)] == [True, True, True, False]


class HostCopies(TorchFunctionMode):
    nbytes = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if any(name in function.__name__ for name in ("copy", "clone", "add", "sub", "sum")):
            self.nbytes += sum(leaf.nbytes for leaf in tree_leaves(args) if torch.is_tensor(leaf) and leaf.is_cpu)
        return function(*args, **kwargs or {})


class Counting(Logging):
    def training_step(self, batch, index):
        with HostCopies() as copies:
            loss = super().training_step(batch, index)
        recorded(self).setdefault("copied", []).append(copies.nbytes)
        return loss


def test_sync_dist_in_a_step_does_not_copy_the_model(tmp_path):
    for rank in on_device(lambda: train(tmp_path, strategy_of("elastic"), Counting(), max_epochs=1)):
        assert min(rank["copied"]) < MODEL_BYTES / 10  # a rank that waits for seconds does copy
