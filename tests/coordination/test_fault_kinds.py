"""Which exceptions are faults of one node, and which come from outside the training script."""

import errno

import pytest
import torch

from lightning_gossip.coordination.faults import is_external, is_local_fault
from lightning_gossip.coordination.stop import RunStopped, Stop
from lightning_gossip.transport.interface import PartnerLost


@pytest.mark.parametrize(
    ("error", "is_local", "from_outside"),
    [
        (torch.AcceleratorError(), True, False),
        (torch.OutOfMemoryError(), True, False),
        (RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED"), True, False),
        (OSError(errno.ENOSPC, "full"), True, False),
        (FileNotFoundError(errno.ENOENT, "missing"), False, False),
        (RunStopped(Stop("error", -1, 0, "CUDA error on another rank")), False, False),
        (RuntimeError("the loss is NaN"), False, False),
        (SystemExit(1), False, False),
        (SystemExit(143), False, True),
        (PartnerLost("lost", 1), False, True),
    ],
)
def test_kinds_of_errors(error, is_local, from_outside):
    assert (is_local_fault(error), is_external(error)) == (is_local, from_outside)


def test_a_failed_allocation_on_the_host_is_a_local_fault():
    with pytest.raises(RuntimeError) as raised:
        torch.empty(2**60, dtype=torch.uint8)
    assert is_local_fault(raised.value)
