"""A rank whose device fails stays alive. The other ranks learn the cause at once, and continue if they may."""

import pytest
import torch
from helpers.failing_fits import STEPS, at, fitting
from helpers.on_device import Accelerator, needs_mock_gpu, on_device
from helpers.own_nodes import logs_of, run_nodes
from helpers.waiting import SOON, until

from benchmarks.shared.mock_gpu import tracer
from lightning_gossip.replica.consensus.averaging import Averaging

pytestmark = [pytest.mark.device, pytest.mark.faults, needs_mock_gpu]


def break_device(error):
    """Let every further kernel and copy of this process fail, as after an illegal memory access."""

    def fail(*_):
        raise error("the device has failed")

    tracer.launch = tracer.transfer = fail


def in_consensus(error, rank):
    def plant(_):
        average = Averaging.average
        Averaging.average = lambda *args: break_device(error) or average(*args)

    return at(STEPS, plant, ranks=(rank,))


@pytest.mark.long
@pytest.mark.parametrize(("error", "rank"), [(torch.AcceleratorError, 1), (torch.OutOfMemoryError, 0)])
def test_only_the_rank_leaves_that_cannot_build_the_consensus_model(tmp_path, error, rank):
    body = fitting(in_consensus(error, rank), options={"min_replicas": 1}, accelerator=Accelerator())
    ended = on_device(lambda: run_nodes(tmp_path, "aa", body))
    assert ended[1 - rank], logs_of(tmp_path, 1 - rank)
    assert ended[1 - rank]["members"] == (1 - rank,)
    assert f"{error.__name__}: the device has failed" in logs_of(tmp_path, 1 - rank)


FAULTS = {
    "validation": at(STEPS, lambda _: break_device(torch.AcceleratorError), "on_validation_batch_start", ranks=(1,)),
    "consensus": in_consensus(torch.AcceleratorError, 1),
    "step": at(3, lambda _: break_device(torch.AcceleratorError), "on_train_batch_start", ranks=(1,)),
}


@pytest.mark.cases("validation")
@pytest.mark.parametrize("place", FAULTS)
def test_the_others_learn_the_cause_while_the_failed_process_is_alive(tmp_path, place):
    def body(rank):
        with pytest.raises(RuntimeError) as raised:
            fitting(FAULTS[place], accelerator=Accelerator(), saving={"save_on_exception": True})(rank)
        (tmp_path / f"ended_{rank}").touch()
        until(lambda: len(list(tmp_path.glob("ended_*"))) == 3, SOON)
        return str(raised.value)

    first, failed, third = on_device(lambda: run_nodes(tmp_path, "aaa", body))
    assert failed == "the device has failed", logs_of(tmp_path, 1)
    assert first == third
    assert first.startswith("rank 1 stopped at step")
    assert first.endswith("AcceleratorError: the device has failed")
