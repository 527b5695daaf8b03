"""Errors of torch that only a forked rank gets name a remedy that works in a notebook."""

import lightning as L
import pytest
import torch
from helpers.forked_fit import Linear, fit
from helpers.schemes import strategy_of

from lightning_gossip import ReplicaFabricStrategy

pytestmark = pytest.mark.forks

OF_CUDA = (
    "Cannot re-initialize CUDA in forked subprocess. To use CUDA with multiprocessing, you must use the 'spawn' start"
    " method"
)
OF_AUTOGRAD = "Unable to handle autograd's threading in combination with fork-based multiprocessing."
"""Torch raises both only on a host with a real GPU."""


def error_of(call):
    with pytest.raises(torch.multiprocessing.ProcessRaisedException) as raised:
        call()
    return str(raised.value).rstrip().splitlines()[-1]


class Fails(Linear):
    message = OF_CUDA

    def setup(self, stage):
        raise RuntimeError(self.message)


@pytest.mark.parametrize(
    ("message", "cause"), [(OF_CUDA, "used CUDA"), (OF_AUTOGRAD, "called `backward()`")], ids=["cuda", "autograd"]
)
def test_a_forked_fit_names_the_cause_and_the_remedy(tmp_path, message, cause):
    module = Fails()
    module.message = message
    last_line = error_of(lambda: fit(tmp_path, module, strategy_of("elastic"), max_epochs=1))
    assert f"has already {cause}" in last_line
    assert "restart the kernel" in last_line
    assert "%%writefile" in last_line


def test_fabric_names_the_remedy():
    fabric = L.Fabric(accelerator="cpu", devices=2, strategy=ReplicaFabricStrategy(start_method="fork"))
    assert "restart the kernel" in error_of(lambda: fabric.launch(lambda _: Fails().setup("fit")))


def test_other_errors_stay_as_they_are(tmp_path):
    module = Fails()
    module.message = "of the script"
    last_line = error_of(lambda: fit(tmp_path, module, strategy_of("elastic"), max_epochs=1))
    assert last_line.endswith("RuntimeError: of the script")
