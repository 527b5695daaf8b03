"""The mock GPU follows threads that use an operation for the first time at once."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from helpers.on_device import needs_mock_gpu, on_device
from helpers.waiting import LIMIT

pytestmark = [pytest.mark.device, needs_mock_gpu]


@pytest.mark.parametrize("level", ["_OpNamespace", "OpOverloadPacket", "OpOverload"])
def test_threads_get_the_same_object_for_a_new_operation(level):
    """The dispatcher has no reference to the object that it has seen first, so no other may replace it."""

    def look_up_twice():
        torch.library.define("unused::operation", "(Tensor x) -> Tensor")
        vars(torch.ops).pop("unused", None)
        both, kind = threading.Barrier(2), getattr(torch._ops, level)
        construct = kind.__init__
        kind.__init__ = lambda *args, **kwargs: time.sleep(0.1) or construct(*args, **kwargs)

        def look_up(_):
            both.wait(LIMIT)
            return torch.ops.unused.operation.default

        with ThreadPoolExecutor(2) as pool:
            first, second = pool.map(look_up, range(2), timeout=LIMIT)
        return first is second is torch.ops.unused.operation.default

    assert on_device(look_up_twice)
