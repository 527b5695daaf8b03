"""Pinned memory follows the trained parameters, and is as the estimate says."""

import gc

import pytest
import torch
from gpu_fits import Network, train
from helpers.forked_fit import Recorder
from helpers.on_device import counts, device, needs_mock_gpu, on_device
from helpers.schemes import strategy_of
from helpers.threaded_ranks import run_ranks
from torch import nn

from benchmarks.shared.mock_gpu.memory import locked_bytes
from lightning_gossip.exchange.gossip.pairwise import PairwiseExchange
from lightning_gossip.exchange.host_memory import footprint
from lightning_gossip.replica.snapshots import host_copies
from lightning_gossip.rules.mixing import ElasticMixing
from lightning_gossip.rules.topologies import Schedule
from lightning_gossip.transport.pairwise.link_transport import LinkTransport
from lightning_gossip.transport.pairwise.shared_memory import RemoteBuffer

pytestmark = [pytest.mark.device, needs_mock_gpu]

BUFFER = 2**14
"""Bytes of a buffer for chunks; two threads have two each."""

TRAINED = 2**17  # bytes; with the layers it is a little above a power of two


class Peak(Recorder):
    def on_fit_end(self, trainer, module):
        torch.save({"locked": counts["all"]["pinned bytes"]}, self.folder / f"rank_{trainer.global_rank}.pt")


def peaks(folder, strategy):
    module = Network()
    module.trained = nn.Parameter(torch.zeros(TRAINED // 8, dtype=torch.float64))
    module.frozen = nn.Parameter(torch.zeros(TRAINED // 2, dtype=torch.float64), requires_grad=False)
    module.layer.register_forward_hook(lambda layer, x, y: y + module.trained.sum() * 1e-6)

    def with_small_buffers():
        host_copies.BUFFER_BYTES = BUFFER
        return train(folder, strategy, module, 32, recorder=Peak(folder), max_epochs=1)

    ranks = on_device(with_small_buffers)
    return [rank["locked"] for rank in ranks], sum(p.nbytes for p in module.parameters() if p.requires_grad)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("elastic", {}),
        ("elastic", {"shared_memory": False}),
        ("elastic, 16 bits", {"shared_memory": False}),
        ("asynchronous", {}),
        ("diloco", {}),
        ("downpour", {}),
    ],
)
def test_only_trained_parameters_take_page_locked_memory(tmp_path, name, options):
    found, trained = peaks(tmp_path, strategy := strategy_of(name, **options))
    # a process also locks the partner's two slots, which are no further memory
    mappings = 2 if name == "elastic" and not options else 1
    expected = footprint(strategy.scheme.family, strategy.scheme.as_json(), 8).locked * trained
    assert all(expected <= locked <= mappings * expected + 4 * BUFFER + 2**10 for locked in found), (found, expected)


def locked_outside_the_pool():
    """Ranks in threads share the pool of copy buffers, which grows whenever they happen to copy at the same time."""
    pool = [memory for idle in host_copies._idle.values() for buffers in idle for memory in buffers._memory]
    return locked_bytes() - sum(memory.nbytes for memory in pool if memory is not None)


def test_shared_memory_locks_nothing_more_without_a_partner_on_the_host(monkeypatch):
    monkeypatch.setattr(RemoteBuffer, "open", lambda *_: None)

    def body(me, shares):
        model = {"trained": torch.ones(1024, device=device(), requires_grad=True)}
        model["frozen"] = torch.ones(2**16, device=device())
        transport = LinkTransport(me.links, me.coordinator, shares, device())
        exchange = PairwiseExchange(me.rank, 2, Schedule("ring"), ElasticMixing(0.5), lambda: model, transport)
        for _ in range(3):
            exchange.begin_step()
            exchange.end_step()
        me.coordinator.barrier("all have exchanged")
        locked = locked_outside_the_pool()
        me.coordinator.barrier("all have counted")
        exchange.close()
        return locked

    def both():
        found = []
        for shares in (False, True):
            found.append(run_ranks(2, lambda me, shares=shares: body(me, shares))[0])
            gc.collect()
        return found, locked_outside_the_pool()

    (over_links, with_slots), left = on_device(both)
    assert with_slots == over_links == 2 * 2 * 4096, "each rank locks one snapshot to send, and one that it receives"
    assert left == 0


def test_the_locked_part_grows_when_parameters_are_unfrozen():
    def body(me):
        model = {name: torch.full((1024,), float(me.rank), device=device()) for name in ("first", "later")}
        transport = LinkTransport(me.links, me.coordinator, gpu=device())
        exchange = PairwiseExchange(me.rank, 2, Schedule("ring"), ElasticMixing(0.5), lambda: model, transport)
        for tensor in model.values():
            tensor.requires_grad_()
            for _ in range(2):
                exchange.begin_step()
                exchange.end_step()
        exchange.close()
        return torch.cat(list(model.values())).detach().cpu()

    found, copies = on_device(lambda: (run_ranks(2, body), [*counts["training"], *counts["other"]]))
    assert all(values.eq(0.5).all() for values in found)
    assert "pageable bytes to the device" not in copies
