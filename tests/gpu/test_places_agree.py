"""A GPU with room gives the same bits as a full one, whose state is on the host and whose chunks are small."""

import pytest
import torch
from gpu_fits import Network, states, train
from helpers.forked_fit import Recorder
from helpers.on_device import fill_the_device, on_device
from helpers.schemes import Scheme

from lightning_gossip.compression.generators import next_generator
from lightning_gossip.compression.quantize import Quantize
from lightning_gossip.compression.sparse_sign import SparseSign

pytestmark = pytest.mark.device


class Dithered(Quantize):
    """Draws on the host, because the mock GPU has no generators."""

    needs_generator = True

    def __init__(self):
        super().__init__(8)

    def encode(self, values, generator):
        payload = values.new_empty(len(values), self.nbytes(), dtype=torch.uint8)
        factor = 1 + torch.rand((), generator=generator, device="cpu").item() / 100
        Quantize.encode_into(self, values * factor, payload, torch.empty_like(values))
        return payload

    def encode_into(self, values, payload, scratch):
        payload.copy_(self.encode(values, next_generator(torch.device("cpu"))))


OUTER = {"period": 4, "delay": 3, "wire_dtype": "int8", "outer_momentum": 0.8}
DILOCO = {"period": 4, "outer_warmup": 0}

CASES = {
    "all": Scheme("ElasticGossip", OUTER | {"orthogonalize": 2, "wire_dtype": "int4"}),
    "outer_lr, exact": Scheme("ElasticGossip", {"period": 2, "outer_lr": 0.7, "outer_momentum": 0.5}),
    "outer_lr, 16 bits": Scheme("ElasticGossip", {"period": 2, "delay": 1, "outer_lr": 0.7, "wire_dtype": "bfloat16"}),
    "random codec": Scheme("ElasticGossip", {"period": 2, "wire_dtype": Dithered()}),
    "local sgd": Scheme("LocalSGD", {"period": 2, "orthogonalize": True}),
    "local sgd, in flight": Scheme("LocalSGD", {"period": 4, "delay": 3}),
    "diloco": Scheme("DiLoCo", DILOCO),
    "diloco, in flight": Scheme("DiLoCo", DILOCO | {"delay": 3, "fragments": 2}),
    "diloco, signs": Scheme("DiLoCo", DILOCO | {"wire_dtype": SparseSign(3)}),
}


def assert_same(found, expected):
    """Compare nested states, whose tensors must be on the host."""
    if isinstance(expected, dict):
        assert found.keys() == expected.keys()
        for key in expected.keys() - {"stats"}:  # which has times
            assert_same(found[key], expected[key])
    elif isinstance(expected, list):
        for pair in zip(found, expected, strict=True):
            assert_same(*pair)
    elif isinstance(expected, torch.Tensor):
        assert found.dtype == expected.dtype
        assert torch.equal(found, expected)
    else:
        assert found == expected


class States(Recorder):
    def on_train_epoch_end(self, trainer, module):
        state = trainer.strategy.running.state_dict()
        assert all(tensor.is_cpu for tensor in torch.utils._pytree.tree_leaves(state) if torch.is_tensor(tensor))
        self.seen["exchange"] = state


@pytest.mark.cases("all", "diloco, in flight")
@pytest.mark.parametrize("case", CASES)
def test_both_places_give_the_same_weights_and_states_and_resume_each_other(tmp_path, case):
    def run(name, path=None):
        def there():
            if name == "host":
                fill_the_device()
            return train(folder, CASES[case].strategy(), rows=8 * 9, recorder=States(folder), ckpt_path=path)

        folder = tmp_path / name
        folder.mkdir()
        return on_device(there)

    on_host = run("host")
    for other in (run("device"), run("resumed", tmp_path / "host" / "epoch=0.ckpt")):
        assert_same(states(other), states(on_host))
        for part in ("outer", "anchor", "orthogonalizer", "in_flight"):
            assert_same(*([rank["exchange"].get(part) for rank in ranks] for ranks in (other, on_host)))


@pytest.mark.long
@pytest.mark.parametrize(
    "options", [{}, {"wire_dtype": "int8"}, {"outer_momentum": 0.5}, {"shards": 2, "n_pull": 1}], ids=str
)
def test_the_base_on_the_device_equals_that_on_the_host(tmp_path, options):
    class Compares(Recorder):
        def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
            pending = trainer.strategy.exchange._pending
            pending.drain()
            if pending.update._base_on_device is not None:
                [there], [here] = pending.update._base_on_device.segments, pending.update.base.segments
                self.seen.setdefault("equal", []).append(torch.equal(there.cpu(), here))
            if batch_idx == 5:  # an edit
                torch.nn.init.ones_(module.layer[2].weight)

    downpour = Scheme("Downpour", {"n_push": 4, "n_pull": 4} | options)
    ranks = on_device(lambda: train(tmp_path, downpour.strategy(), rows=96, recorder=Compares(tmp_path)))
    assert all(len(rank["equal"]) > 20 and all(rank["equal"]) for rank in ranks), [rank["equal"] for rank in ranks]


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"wire_dtype": "int8"}, {"shards": 3, "outer_momentum": 0.5}], ids=str)
def test_a_worker_of_downpour_trains_alike_in_both_places(tmp_path, options):
    class Waits(Recorder):
        def on_train_batch_end(self, trainer, *_):
            trainer.strategy.exchange.discard()  # so each pull is applied in the next step

    def run(is_full):
        if is_full:
            fill_the_device()
        strategy = Scheme("Downpour", {"n_push": 2, "n_pull": 3} | options).strategy()
        return train(tmp_path, strategy, Network(), devices=1, recorder=Waits(tmp_path))

    assert_same(states(on_device(lambda: run(False))), states(on_device(lambda: run(True))))
