"""Each scheme in a plain loop equals its strategy's training: with and without a resume, on the default or another
group of torch.
"""

import itertools
import time
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
import torch.distributed as dist
from helpers.asynchronous_replay import replay
from helpers.forked_fit import Linear, fit
from helpers.forked_ranks import run_processes
from helpers.schemes import SCHEMES
from lightning.fabric import Fabric
from plain_training import EPOCHS, RANKS, copied, made, share, train
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from lightning_gossip import (
    Gossip,
    ReplicaFabricStrategy,
)
from lightning_gossip.rules.mixing import ElasticMixing, PullMixing

pytestmark = pytest.mark.forks


IN_LOOPS = [
    "elastic",
    "elastic, uniform",
    "elastic, 16 bits",
    "outer step",
    "pull, links",
    "push, links",
    "local sgd, delay",
    "diloco",
]


class InOrder(pl.LightningDataModule):
    """A sampler that gives each rank every n-th row, in order."""

    def train_dataloader(self) -> Any:
        trainer: Any = self.trainer
        return share(trainer.global_rank, trainer.world_size)


@pytest.mark.cases("push, links")
@pytest.mark.parametrize("name", IN_LOOPS)
def test_plain_resumed_and_fabric_loops_equal_the_strategys_training(tmp_path: Path, name: str) -> None:
    scheme = SCHEMES[name]
    pl.seed_everything(3, verbose=False)
    expected = fit(
        tmp_path,
        Linear(),
        scheme.strategy(evaluate="replica"),
        devices=RANKS,
        max_epochs=EPOCHS,
        train=InOrder(),
        use_distributed_sampler=False,
    )

    def unbroken(rank: int) -> dict[str, Tensor]:
        model, optimizer = made()
        with scheme.loop(model) as gossip:
            train(gossip, model, optimizer, rank, EPOCHS)
        assert gossip.steps == EPOCHS * 3
        return copied(model)

    def broken(rank: int) -> dict[str, Any]:
        model, optimizer = made()
        with scheme.loop(model) as gossip:
            train(gossip, model, optimizer, rank, 1)
            return {
                "model": copied(model),
                "optimizer": optimizer.state_dict(),
                "gossip": gossip.state_dict(),
            }

    def resumed(rank: int) -> dict[str, Tensor]:
        model, optimizer = made()
        with scheme.loop(model) as gossip:
            model.load_state_dict(saved[rank]["model"])
            optimizer.load_state_dict(saved[rank]["optimizer"])
            gossip.load_state_dict(saved[rank]["gossip"])
            train(gossip, model, optimizer, rank, EPOCHS - 1)
        return copied(model)

    def launched(fabric: Fabric) -> None:
        model, optimizer = fabric.setup(*made())
        with scheme.loop(model) as gossip:
            train(gossip, model, optimizer, fabric.global_rank, EPOCHS)
        torch.save(copied(model), tmp_path / f"fabric_{fabric.global_rank}.pt")

    whole = run_processes(tmp_path, RANKS, unbroken)
    saved = run_processes(tmp_path, RANKS, broken)
    parts = run_processes(tmp_path, RANKS, resumed)
    Fabric(accelerator="cpu", strategy=ReplicaFabricStrategy(start_method="fork"), devices=RANKS).launch(launched)
    for rank in range(RANKS):
        of_fabric = torch.load(tmp_path / f"fabric_{rank}.pt")
        for key, value in expected[rank]["state"].items():
            torch.testing.assert_close(whole[rank][key], value, rtol=0, atol=1e-12)
            torch.testing.assert_close(parts[rank][key], value, rtol=0, atol=1e-12)
            torch.testing.assert_close(of_fabric[key], value, rtol=0, atol=1e-12)
    assert any(not torch.equal(whole[0]["layer.weight"], other["layer.weight"]) for other in whole[1:])


def test_a_loop_sets_a_parameter_that_no_optimizer_owns(tmp_path: Path) -> None:
    """The outer step leaves it alone, also in the first step after a resume, before an optimizer has run."""

    def body(rank: int) -> list[float]:
        model, optimizer = made()
        model.scale = nn.Parameter(torch.zeros((), dtype=torch.float64))

        def train(gossip: Gossip) -> None:
            for batch in share(rank, RANKS):
                with gossip.step():
                    optimizer.zero_grad()
                    nn.functional.mse_loss(model.layer(batch[0]).squeeze(1), batch[1]).backward()
                    optimizer.step()
                nn.init.constant_(model.scale, gossip.steps // 3)  # after each epoch of 3 steps

        found = []
        with Gossip(model, period=2, outer_lr=0.7, outer_momentum=0.9) as gossip:
            train(gossip)
            state = gossip.state_dict()
        with Gossip(model, period=2, outer_lr=0.7, outer_momentum=0.9) as gossip:
            gossip.load_state_dict(state)
            with gossip.step():
                pass
            found.append(model.scale.item())
            train(gossip)
        return [*found, model.scale.item()]

    assert run_processes(tmp_path, RANKS, body) == [[1.0, 2.0]] * RANKS


def test_the_consensus_is_the_mean_and_replicas_are_restored_after_it(tmp_path: Path) -> None:
    def body(rank: int) -> Any:
        model, optimizer = made()
        with Gossip(model, period=2) as gossip:
            train(gossip, model, optimizer, rank, 1)
            replica = copied(model)
            with gossip.consensus() as distance:
                mean = copied(model)
            restored = copied(model)
            adopted = gossip.adopt_consensus()
        return replica, mean, restored, copied(model), distance, adopted

    ranks = run_processes(tmp_path, RANKS, body)
    for key in ("layer.weight", "layer.bias"):
        mean = torch.stack([rank[0][key] for rank in ranks]).mean(0)
        for replica, seen, restored, adopted, *_ in ranks:
            torch.testing.assert_close(seen[key], mean, rtol=0, atol=1e-14)
            torch.testing.assert_close(adopted[key], mean, rtol=0, atol=1e-14)
            assert torch.equal(restored[key], replica[key])
    flat = torch.stack([torch.cat([rank[0][key].flatten() for key in rank[0]]) for rank in ranks])
    distance = ((flat - flat.mean(0)).square().sum(1).mean().sqrt() / flat.mean(0).norm()).item()
    assert [rank[4] for rank in ranks] == pytest.approx([distance] * RANKS, rel=1e-12)
    assert [rank[5] for rank in ranks] == pytest.approx([distance] * RANKS, rel=1e-12)


def test_a_group_of_some_ranks_gossips_by_itself(tmp_path: Path) -> None:
    """Two groups of two ranks: each group computes its own mean, not the mean of all ranks."""

    def body(rank: int) -> Any:
        groups: list[Any] = [dist.new_group([0, 2]), dist.new_group([1, 3])]
        model, optimizer = made()
        with torch.no_grad():
            model.layer.bias.fill_(float(rank))
        with Gossip(model, period=4, process_group=groups[rank % 2]) as gossip:
            begun = model.layer.bias.item()
            train(gossip, model, optimizer, rank, 1)
            own = copied(model)
            gossip.adopt_consensus()
        dist.barrier()  # rank 0 has the store of both groups, and must not end first
        return begun, own, copied(model)

    ranks = run_processes(tmp_path, RANKS, body)
    assert [begun for begun, *_ in ranks] == [0.0, 1.0, 0.0, 1.0]
    for rank, (_, _, mean) in enumerate(ranks):
        expected = (ranks[rank][1]["layer.bias"] + ranks[(rank + 2) % 4][1]["layer.bias"]) / 2
        torch.testing.assert_close(mean["layer.bias"], expected, rtol=0, atol=1e-14)


def test_ranks_with_unequal_numbers_of_batches_wait_at_the_epochs_end(tmp_path: Path) -> None:
    def body(rank: int) -> Any:
        model, _ = made()
        with Gossip(model) as gossip:
            for _ in range(2):
                for _ in range(3 + rank):
                    with gossip.step():
                        pass
                gossip.wait_for_all()
            return gossip.steps

    assert run_processes(tmp_path, 2, body) == [8, 8]


class Theta(nn.Module):
    """A model with one parameter of five numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.theta = nn.Parameter(torch.zeros(5, dtype=torch.float64))


LR = 0.1


def goal(rank: int, step: int) -> Tensor:
    return torch.arange(5, dtype=torch.float64) * (rank + 1) + step % 7


@pytest.mark.cases("elastic-optimizer")
@pytest.mark.parametrize("by_hand", [False, True], ids=["optimizer", "by hand"])
@pytest.mark.parametrize("variant", ["elastic", "pull"])
def test_asynchronous_gossip_equals_its_replay_at_unequal_speeds(tmp_path: Path, variant: Any, by_hand: bool) -> None:
    """This includes a consensus in the middle. With symmetric pairs, only the optimizers change the mean."""
    steps = (60, 90, 40, 70)

    def body(rank: int) -> Any:
        model = Theta()
        optimizer = torch.optim.SGD(model.parameters(), LR)
        updates = torch.zeros(5, dtype=torch.float64)
        with Gossip(model, variant, alpha=0.4, peers="uniform", period=2, asynchronous=True) as gossip:
            exchange: Any = gossip._run.exchange
            exchange.records = []
            for step in itertools.count(1):
                with gossip.step():
                    time.sleep(0.005 * (1 + rank))  # an exchange takes some time on a busy machine
                    gradient = model.theta.grad = model.theta.detach() - goal(rank, step)
                    updates -= LR * gradient
                    if by_hand:
                        gossip.shut()
                        with torch.no_grad():
                            model.theta.sub_(LR * gradient)
                    else:
                        optimizer.step()
                if step == steps[rank] // 2:
                    with gossip.consensus():
                        pass
                # how many exchanges fit into the steps depends on the machine's load
                if step % steps[rank] == 0 and all(gossip.gather(gossip.stats.exchanges > 5)):
                    break
            gossip.adopt_consensus()
        return exchange.records, model.theta.detach(), updates, step

    ranks = run_processes(tmp_path, RANKS, body)
    begun = dict.fromkeys(range(RANKS), np.zeros(5))
    rule = ElasticMixing(0.4) if variant == "elastic" else PullMixing()
    ends = replay(
        begun,
        {rank: last_step for rank, (*_, last_step) in enumerate(ranks)},
        {rank: records for rank, (records, *_) in enumerate(ranks)},
        lambda theta, rank, step: -LR * (theta - goal(rank, step).numpy()),
        lambda partners: rule.weight(partners),
    )
    mean = np.mean(list(ends.values()), axis=0)
    for _, adopted, _, _ in ranks:
        np.testing.assert_allclose(adopted.numpy(), mean, rtol=0, atol=1e-12)
    if variant == "elastic":
        moved = torch.stack([updates for _, _, updates, _ in ranks]).mean(0).numpy()
        np.testing.assert_allclose(mean, moved, rtol=0, atol=1e-12)


def exchange(gossip: Gossip, times: int) -> None:
    """Make steps without updates until the given number of further exchanges has been applied."""
    before = gossip.stats.exchanges
    while gossip.stats.exchanges < before + times:
        with gossip.step():
            pass


def test_asynchronous_gossip_notices_a_dtype_that_changes_in_place(tmp_path: Path) -> None:
    """After the change, values are not rounded to the earlier dtype."""

    def body(rank: int) -> Tensor:
        model = Theta().float()
        with Gossip(model, asynchronous=True) as gossip:
            exchange(gossip, 1)
            gossip.wait_for_all()
            model.double()
            nn.init.constant_(model.theta, 1 + rank * 1e-9)
            exchange(gossip, 1)
            return model.theta.detach().clone()

    for theta in run_processes(tmp_path, 2, body):
        torch.testing.assert_close(theta, torch.full_like(theta, 1 + 0.5e-9), rtol=0, atol=1e-15)


@pytest.mark.faults
def test_other_ranks_report_the_error_that_ended_a_rank(tmp_path: Path) -> None:
    def body(rank: int) -> None:
        model, optimizer = made()
        with Gossip(model) as gossip:
            train(gossip, model, optimizer, rank, 1)
            if rank == 1:
                raise ValueError("boom")
            train(gossip, model, optimizer, rank, 100)

    texts = run_processes(tmp_path, 2, body, expect_errors=True)
    assert "ValueError: boom" in texts[1]
    assert "RunStopped" in texts[0]
    assert "rank 1" in texts[0]
    assert "ValueError: boom" in texts[0]


def test_invalid_arguments_and_different_models_are_refused(tmp_path: Path) -> None:
    with pytest.raises(RuntimeError, match="init_process_group"):
        Gossip(nn.Linear(2, 2))

    def body(rank: int) -> None:
        wrapped = DistributedDataParallel(nn.Linear(2, 2))
        refused: list[tuple[dict[str, Any], str]] = [
            ({"module": wrapped}, "must not be wrapped in DDP"),
            ({"variant": "elastik"}, "`variant` must be one of 'elastic', 'pull', 'push'"),
            ({"variant": "pull", "outer_momentum": 0.9}, "are for elastic gossip"),
            ({"delay": 1}, "`delay` must be an integer from 0 to 0"),
            ({"delay": 1, "period": 2, "asynchronous": True}, "`delay` must be 0 with `asynchronous=True`, got 1"),
            ({"asynchronous": "yes"}, "`asynchronous` must be"),
            ({"alpha": 0}, "`alpha` must be"),
            ({"wire_dtype": "bf16"}, "use 'bfloat16'"),
        ]
        for arguments, message in refused:
            with pytest.raises(ValueError, match=message):
                Gossip(**{"module": nn.Linear(2, 2), **arguments})
        with pytest.raises(RuntimeError, match="different models"):
            Gossip(nn.Linear(2, 2 + rank))

    run_processes(tmp_path, 2, body)


def test_the_fabric_strategy_refuses_arguments_of_ddp() -> None:
    with pytest.raises(ValueError, match=r"one of 'accelerator', .* got 'find_unused_parameters'"):
        ReplicaFabricStrategy(find_unused_parameters=True)
