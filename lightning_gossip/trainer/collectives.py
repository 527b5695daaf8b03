"""The collectives that Lightning and scripts call on a strategy.

A barrier of the run comes first, which waits for slow ranks and detects dead ones. Small values travel with it.
"""

from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_gossip.coordination.collectives import all_reduce_, collective_device
from lightning_gossip.trainer.internals.names import DDPStrategy, ReduceOp
from lightning_gossip.trainer.logged_numbers import is_number, reduced
from lightning_gossip.trainer.run_strategy import RunStrategy

_AFTER_A_BARRIER, _AFTER_A_SAVE = "run-stage", "Trainer.save_checkpoint"
_BEFORE_A_GATHER = "train_dataloader()", "val_dataloader()"
"""Names of Lightning's barriers that only repeat another, and would each cost a round trip.

Only the name tells them from a script's barrier, which must wait even right after another one: a rank may have written
a file between the two. If Lightning renames one, it is made again, and no result changes.
"""


def barrier(strategy: RunStrategy, name: str | None, saves_end_with_one: bool) -> None:
    """Wait for all ranks, unless they have just met, or are about to."""
    gathers = name in _BEFORE_A_GATHER and strategy.batches is not None and strategy.batches.runs_ahead
    if strategy.is_alone or name == _AFTER_A_BARRIER or (name == _AFTER_A_SAVE and saves_end_with_one) or gathers:
        return
    if strategy.current_run is not None and strategy.current_run.membership.backend != "nccl":
        strategy.wait(f"barrier {name}")
    else:
        strategy.collective(f"barrier {name}", partial(_barrier_of_group, strategy, name))


def _barrier_of_group(strategy: RunStrategy, name: str | None) -> None:
    if dist.is_initialized() and collective_device().type == "cpu":
        all_reduce_(torch.zeros(1, device="cpu"))  # `barrier` would connect NCCL beside gloo
    else:  # NCCL's barrier also waits for the device
        DDPStrategy.barrier(strategy, name)


def broadcast[T](strategy: RunStrategy, value: T, source: int, caller: str) -> T:
    """Return the value of the rank ``source``. A joining rank finds those of the start by their ``caller``."""
    if strategy.is_alone:
        return value
    collective = partial(DDPStrategy.broadcast, strategy, value, source)
    if (run := strategy.current_run) is None:
        return collective()
    _note(strategy, "broadcast")
    return run.membership.at_start(caller, partial(run.membership.broadcast, value, source, collective), value)


def reduce(strategy: RunStrategy, group: Any | None, reduce_op: ReduceOp | str | None, tensor: Tensor) -> Tensor:
    """Return the reduction over all ranks; over those of this replica while each replica is evaluated by itself."""
    if strategy.is_alone:
        return tensor
    over = partial(DDPStrategy.reduce, strategy)
    trainer = strategy.trainer
    run = strategy.current_run
    if run is not None and group is None:
        if run.ranks is not None and strategy.options.evaluate == "replica" and trainer and trainer.evaluating:
            in_replica = _reduce_on_gloo if run.membership.elastic else over
            return in_replica(tensor.clone(), run.ranks.group, reduce_op)
        _note(strategy, "reduce")
        numbers = run.membership.plain_values(tensor.item() if is_number(tensor, reduce_op) else None, "reduce")
        if numbers and None not in numbers:
            return reduced(numbers, tensor, str(reduce_op))
    return strategy.collective("reduce", lambda: over(tensor.clone(), group, reduce_op))


def _reduce_on_gloo(tensor: Tensor, group: dist.ProcessGroup, reduce_op: Any) -> Tensor:
    """Reduce over a group that torch has not registered, whose backend Lightning would fail to look up."""
    name = reduce_op.upper() if isinstance(reduce_op, str) else ""
    is_mean = name in ("MEAN", "AVG")
    op = dist.ReduceOp.SUM if is_mean or reduce_op is None else getattr(dist.ReduceOp, name) if name else reduce_op
    dist.all_reduce(tensor, op, group)
    return tensor.copy_(tensor / group.size()) if is_mean else tensor


def all_gather(strategy: RunStrategy, tensor: Tensor, group: Any | None, sync_grads: bool) -> Tensor:
    """Return the tensors of all ranks, stacked."""
    if strategy.is_alone:
        return tensor
    if strategy.current_run is not None and group in (None, dist.group.WORLD):  # gloo would abort the process
        _note(strategy, "all_gather")
        shapes = strategy.current_run.membership.collect(tuple(tensor.shape), "all_gather")
        if len(set(shapes)) > 1:
            if _evens_out_samples(strategy, shapes) and not sync_grads:
                return _gather_rows(strategy, tensor, [shape[0] for shape in shapes])
            raise ValueError(
                f"`all_gather` needs the same shape on all ranks, got {shapes}. Pad the tensors, or remove"
                " `load_balancing=True` if ranks have trained different numbers of batches."
            )
    return strategy.collective("all_gather", partial(DDPStrategy.all_gather, strategy, tensor, group, sync_grads))


def _note(strategy: RunStrategy, name: str) -> None:
    """Tell the batches of a collective, which in a step asks for equal numbers of them."""
    if strategy.batches is not None:
        strategy.batches.before_collective(name)


def _evens_out_samples(strategy: RunStrategy, shapes: list[tuple[int, ...]]) -> bool:
    """Whether tensors of these shapes are the outputs of unequal shards, of which DDP gives all the same."""
    in_rows = all(shapes) and len({shape[1:] for shape in shapes}) == 1
    is_unequal = strategy.batches is not None and strategy.batches.divides_unequally
    return is_unequal and in_rows and sum(shape[0] for shape in shapes) % len(shapes) == 0


def _gather_rows(strategy: RunStrategy, tensor: Tensor, lengths: list[int]) -> Tensor:
    """Return the rows of all ranks in equal parts, one for each rank."""
    padded = tensor.new_zeros(max(lengths), *tensor.shape[1:])
    padded[: len(tensor)] = tensor.detach()
    parts = strategy.collective("all_gather", partial(DDPStrategy.all_gather, strategy, padded))
    rows = torch.cat([part[:length] for part, length in zip(parts, lengths, strict=True)])
    return rows.unflatten(0, (len(lengths), -1))


def decide(strategy: RunStrategy, decision: bool, needs_all: bool) -> bool:
    """Return whether the decision is True on all ranks, or on any. Lightning's own method counts lost ranks too."""
    if strategy.is_alone:
        return decision
    if not strategy.survives:  # Lightning's own `ReduceOp` would need a collective
        votes = int(strategy.reduce(torch.tensor(int(decision), device=strategy.root_device), reduce_op="sum"))
        return votes == strategy.world_size if needs_all else votes > 0
    return (all if needs_all else any)(strategy.gather(bool(decision), "a decision"))
