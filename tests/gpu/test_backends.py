"""Whatever works over gloo works on GPUs with no argument, and gossip over NCCL does not hang."""

import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from gpu_fits import Counts, Network, loader, started, states, train
from helpers.on_device import LIKE_THE_CPU, REAL, Accelerator, needs_mock_gpu, needs_nccl, on_device
from helpers.schemes import strategy_of
from helpers.waiting import LIMIT
from lightning.pytorch.callbacks import LambdaCallback
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from benchmarks.shared.mock_gpu import nccl, streams
from benchmarks.shared.trainer import make_trainer
from lightning_gossip.replica.sharding import assembled

pytestmark = pytest.mark.device

BACKENDS = [None, pytest.param("nccl", marks=needs_nccl())]


def gossip(folder, backend, timeout=LIMIT, **options):
    strategy = strategy_of("elastic", process_group_backend=backend, timeout=timedelta(seconds=timeout))
    return on_device(lambda: train(folder, strategy, **options))


@pytest.mark.cases("nccl")
@pytest.mark.parametrize("backend", BACKENDS)
def test_one_rank_can_stop_the_training(tmp_path, backend):
    def stop(trainer, module, outputs, batch, index):
        trainer.should_stop |= trainer.global_rank == 0 and index == 2

    first, second = gossip(tmp_path, backend, callbacks=[LambdaCallback(on_train_batch_end=stop)], val=None)
    assert first["batches"] == second["batches"]
    assert first["batches"] in (3, 4), "rank 1 may have begun its next batch"
    torch.testing.assert_close(first["state"], second["state"], rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.faults
@pytest.mark.parametrize("backend", BACKENDS)
def test_an_error_of_one_rank_ends_all_with_its_cause(tmp_path, backend):
    def fail(trainer, *_):
        if trainer.global_rank == 1 and trainer.global_step == 2:
            time.sleep(1)  # the partner is in its next step by then
            raise MemoryError("out of memory")

    with pytest.raises(RuntimeError, match="out of memory"):
        gossip(tmp_path, backend, callbacks=[LambdaCallback(on_before_backward=fail)])


@pytest.mark.long
@pytest.mark.faults
@needs_nccl()
def test_a_transfer_over_nccl_that_stalls_ends_by_the_timeout(tmp_path):
    def stall(trainer, *_):
        if trainer.global_rank == 1 and trainer.global_step == 2:
            dist.batch_isend_irecv = lambda operations: time.sleep(100)

    with pytest.raises(RuntimeError, match="rank 0 lost its partner rank 1 at step 3: it stayed silent for 8 s"):
        gossip(tmp_path, "nccl", timeout=8, callbacks=[LambdaCallback(on_train_batch_start=stall)])  # not a hang guard


@pytest.mark.long
@needs_nccl(4)
def test_four_ranks_gossip_over_nccl_as_on_the_cpu(tmp_path):
    found = on_device(lambda: train(tmp_path, strategy_of("elastic, uniform", process_group_backend="nccl"), devices=4))
    expected = train(tmp_path, strategy_of("elastic, uniform"), devices=4, accelerator="cpu")
    torch.testing.assert_close(states(found), states(expected))


@pytest.mark.long
@needs_nccl(3)
@pytest.mark.parametrize("options", [{}, {"wire_dtype": "bfloat16", "fragments": 2}], ids=str)
def test_rounds_of_three_ranks_over_nccl_equal_those_over_links(tmp_path, options):
    def run(backend):
        return train(tmp_path, strategy_of("local sgd", process_group_backend=backend, **options), devices=3)

    found, expected = on_device(lambda: run("nccl")), on_device(lambda: run("gloo"))
    torch.testing.assert_close(states(found), states(expected), **LIKE_THE_CPU)
    assert REAL or all(rank["nccl"] >= 2 * 4 for rank in found), "two calls in each round"


@pytest.mark.long
@pytest.mark.faults
@needs_nccl()
@pytest.mark.parametrize("fault", ["error", "nan", "stall"])
def test_a_fault_in_a_round_over_nccl_ends_all_ranks_with_its_cause(tmp_path, fault):
    def fail(trainer, module, *_):
        if trainer.global_rank == 1 and trainer.global_step == 3:
            if fault == "error":
                time.sleep(1)
                raise MemoryError("out of memory")
            if fault == "stall":
                dist.batch_isend_irecv = lambda operations: time.sleep(100)
            else:
                module.layer[2].weight.data[0, 0] = torch.nan

    said = {"error": "out of memory", "nan": "NaN|not finite", "stall": "lost rank 1 in the all-reduce of step 4"}
    strategy = strategy_of("local sgd", process_group_backend="nccl", timeout=timedelta(seconds=8))  # not a hang guard
    with pytest.raises(RuntimeError, match=said[fault]):
        on_device(lambda: train(tmp_path, strategy, callbacks=[LambdaCallback(on_train_batch_start=fail)]))


@pytest.mark.long
@needs_nccl()
@pytest.mark.parametrize("options", [{"delay": 1}, {"overlap": True}, {"period": "auto"}], ids=str)
def test_nccl_refuses_rounds_in_the_background(tmp_path, options):
    with pytest.raises(RuntimeError, match="NCCL serves only blocking rounds"):
        on_device(lambda: train(tmp_path, strategy_of("local sgd", process_group_backend="nccl", **options)))


@pytest.mark.long
def test_under_downpour_a_faster_rank_trains_more_batches(tmp_path):
    slow = LambdaCallback(on_train_batch_start=lambda trainer, *_: time.sleep(0.5 * trainer.global_rank))
    options = {"callbacks": [slow], "max_epochs": 1, "val": None}
    fast, slower = on_device(lambda: train(tmp_path, strategy_of("downpour", load_balancing=True), rows=160, **options))
    assert fast["batches"] > slower["batches"]


@pytest.mark.long
@needs_mock_gpu
def test_the_programs_own_collectives_use_nccl(tmp_path):
    own = LambdaCallback(on_train_epoch_end=lambda _, module: dist.all_reduce(torch.ones(1, device=module.device)))
    assert [rank["nccl"] for rank in gossip(tmp_path, None, callbacks=[own])] == [2, 2]


# -- replicas of two ranks ---------------------------------------------------------------------------------------------


class Sharded(Network):
    def configure_model(self):
        if not hasattr(self.layer, "reshard"):
            self.layer.to(self.trainer.strategy.root_device)  # FSDP would set `data`, which torch allows only for GPUs
            for part in (self.layer[0], self.layer[2], self.layer):
                fully_shard(part, mesh=self.device_mesh["member"])


class Nothing(Counts):
    """The shards that `Recorder` writes could not be read."""

    def on_fit_end(self, trainer, module):
        torch.save({}, self.folder / f"rank_{trainer.global_rank}.pt")


def in_pairs(**options):
    return strategy_of("diloco, unrounded", replica_size=2, **options)


def saved_after_the_fit(folder, kind, accelerator, backend=None):
    def body():
        strategy = in_pairs(start_method="popen", process_group_backend=backend)
        options = {"devices": 4, "max_epochs": 1, "use_distributed_sampler": True}
        trainer = make_trainer(accelerator=accelerator, strategy=strategy, **options)
        trainer.fit(kind(), loader(96), loader(16))
        trainer.save_checkpoint(folder / "final.ckpt")

    started(folder, 4, body)
    return torch.load(folder / "final.ckpt", "cpu")["state_dict"]


@pytest.mark.long
@needs_nccl(4)
@pytest.mark.parametrize(("kind", "backend"), [(Network, None), (Sharded, None), (Sharded, "nccl")])
def test_a_replica_of_two_ranks_is_saved_after_the_fit(tmp_path, kind, backend):
    found = on_device(lambda: saved_after_the_fit(tmp_path, kind, Accelerator(), backend))
    torch.testing.assert_close(found, saved_after_the_fit(tmp_path, kind, "cpu"))


@pytest.mark.long
@needs_nccl(4)
@pytest.mark.parametrize("backend", [None, "nccl"])
def test_forked_ranks_return_a_sharded_module(tmp_path, backend):
    def returned(accelerator, backend=None):
        options = {"rows": 96, "devices": 4, "recorder": Nothing(tmp_path), "max_epochs": 1}
        train(
            tmp_path, in_pairs(process_group_backend=backend), module := Sharded(), accelerator=accelerator, **options
        )
        return module.state_dict()

    torch.testing.assert_close(on_device(lambda: returned(Accelerator(), backend)), returned("cpu"))


@pytest.mark.long
@needs_mock_gpu
def test_a_rank_that_keeps_no_whole_tensors_waits_for_their_gathering(tmp_path):
    """A forked rank ends right afterwards, and NCCL's all-gather does not block the host."""

    def gather(trainer, module):
        def slowly(tensor):
            values = full_tensor(tensor)
            streams.busy(0.1)
            return values

        full_tensor, DTensor.full_tensor = DTensor.full_tensor, slowly
        assembled(module.state_dict(), module)
        DTensor.full_tensor = full_tensor
        assert streams.current_stream().query()

    options = {"rows": 96, "devices": 4, "recorder": Nothing(tmp_path), "max_epochs": 1}
    on_device(
        lambda: train(tmp_path, in_pairs(), Sharded(), callbacks=[LambdaCallback(on_train_end=gather)], **options)
    )


class Unfreezes(Network):
    def setup(self, stage):
        self.layer[0].requires_grad_(False)

    def on_train_batch_start(self, batch, batch_idx):
        self.layer[0].requires_grad_(self.global_step > 0)


@pytest.mark.long
@needs_nccl(4)
def test_a_replica_of_two_ranks_trains_an_unfrozen_layer_as_on_the_cpu(tmp_path):
    def run(**options):
        return states(train(tmp_path, in_pairs(), Unfreezes(), rows=96, devices=4, **options))

    torch.testing.assert_close(on_device(run), run(accelerator="cpu"))


@pytest.mark.long
@needs_mock_gpu
@pytest.mark.parametrize("kind", [Network, Sharded])
def test_nccl_stays_within_a_replica(tmp_path, kind):
    def body():
        options = {"devices": 4, "max_epochs": 1, "use_distributed_sampler": True}
        trainer = make_trainer(accelerator=Accelerator(), strategy=in_pairs(start_method="popen"), **options)
        trainer.fit(kind(), loader(96), loader(16))
        trainer.save_checkpoint(tmp_path / "final.ckpt")
        return sorted(nccl.used)

    assert on_device(lambda: started(tmp_path, 4, body)) == [[(0, 1)]] * 2 + [[(2, 3)]] * 2
