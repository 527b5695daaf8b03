"""On a gradient that is mostly noise, replicas with other libraries' optimizers move as far as DDP, and decay as much.

They need `pip install -e '.[dev,libraries]'`. Optimizers whose library is missing are skipped.
"""

from functools import partial

import pytest
import torch
from helpers.scaled_optimizers import in_threads, relative_to_ddp

pytestmark = pytest.mark.long

CLASSES = {
    "timm.optim": "AdaBelief Adafactor AdafactorBigVision AdamP AdamWLegacy Adan Adopt Lamb LaProp Lars Lion MADGRAD"
    " Mars Muon NAdamLegacy NAdamW NvNovoGrad RAdamLegacy RMSpropTF SGDP SGDW",
    "timm.optim.kron": "Kron",
    "torchao.optim": "Adam8bit AdamW4bit AdamW8bit",
    "bitsandbytes.optim": "Adagrad Adam8bit AdamW32bit AdEMAMix LAMB Lion RMSprop",
    "schedulefree": "AdamWScheduleFree RAdamScheduleFree SGDScheduleFree",
    "lion_pytorch": "Lion",
}
CASES = [
    *((library, name, {}) for library, names in CLASSES.items() for name in names.split()),
    ("timm.optim", "AdamWLegacy", {"corrected_weight_decay": True}),
    ("timm.optim", "AdafactorBigVision", {"unscaled_wd": True}),
    ("timm.optim", "Adopt", {"decoupled": True}),
    ("timm.optim", "Lamb", {"decoupled_decay": True}),
    ("timm.optim", "RMSpropTF", {"eps": 1.0}),
    ("bitsandbytes.optim", "SGD", {"momentum": 0.9}),
    ("transformers.optimization", "Adafactor", {"relative_step": False}),
]


@pytest.fixture(autouse=True)
def _without_compilation():
    """torchao and Kron would compile their steps for minutes."""
    with torch.compiler.set_stance("force_eager"):
        yield


@pytest.mark.parametrize(("library", "name", "options"), CASES, ids=str)
def test_the_progress_and_the_weight_decay_are_those_of_ddp(library, name, options):
    kind = getattr(pytest.importorskip(library), name)
    assert relative_to_ddp(partial(kind, **options), 1e-3) == pytest.approx([1, 1], abs=0.1)


def test_lookahead_leaves_the_factor_to_its_optimizer():
    library = pytest.importorskip("timm.optim")
    ratios = relative_to_ddp(lambda groups, lr: library.Lookahead(torch.optim.AdamW(groups, lr), k=5), 1e-3)
    assert ratios == pytest.approx([1, 1], abs=0.1)


def rates_in_updates(kind, steps=3):
    """Return the rates that the optimizer of rank 0 reads, in units of the script's."""

    class Watched(kind):
        def step(self):
            self.rates.append(float(self.param_groups[0]["lr"]) / 0.5)

    def body(rank, create):
        module = torch.nn.Linear(2, 2)
        optimizer = Watched(module.parameters(), lr=0.5)
        optimizer.rates = []
        with create(module) as replicas:
            for _ in range(steps):
                with replicas.step():
                    optimizer.step()
        return optimizer.rates

    return in_threads(body)[0]


def test_the_factor_of_torchao_does_not_rise():
    """It compiles its step again for each value of `eps` and of the weight decay."""
    assert rates_in_updates(pytest.importorskip("torchao.optim").AdamW8bit) == [2, 2, 2]


def test_prodigy_is_not_scaled(capsys):
    assert rates_in_updates(pytest.importorskip("prodigyopt").Prodigy) == [1, 1, 1]
    assert "finds its own learning rate" in capsys.readouterr().err
