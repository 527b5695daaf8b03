"""Checks whether a DataLoader can be load-balanced, and why not. All ranks decide alike whenever data is loaded."""

from functools import partial
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from lightning_gossip.batches.sampler import divider_of, mark_of_draws, shares_in_turn
from lightning_gossip.batches.source import length_of, source_of
from lightning_gossip.membership.fixed import Membership
from lightning_gossip.trainer.internals import loaders
from lightning_gossip.trainer.internals.names import pl

NO_LENGTH = "its sampler has no length"

Placed = DistributedSampler[Any] | None


class _Findings(NamedTuple):
    """What one rank has found. It travels as a plain tuple, which a barrier can carry."""

    obstacle: str
    wanted: bool
    mark: int | None
    seed: int


def choose(
    trainer: pl.Trainer, membership: Membership, loader: Any, count: int, placed: Placed, wanted: bool
) -> tuple[str, bool]:
    """Return the findings of all ranks; a collective. Give ``placed`` the seed of the first rank.

    Args:
        loader: the first training loader, as Lightning has made it.
        count: number of training loaders.
        placed: the sampler that Lightning has put into the loader, set to the whole dataset.
        wanted: whether this rank wants load balancing. If not, the script's sampler is not even copied.

    Returns:
        The obstacle: why not every rank can load any batch, as a clause; empty if there is none. And whether load
        balancing is ``wanted`` on any rank.
    """
    obstacle = _obstacle(trainer, loader, count, placed, len(membership.members))
    mark = _mark(loader, placed, membership) if wanted and not obstacle else None
    own = _Findings(obstacle, wanted, mark, seed=0 if placed is None else placed.seed)
    ranks = [_Findings._make(each) for each in membership.gather(tuple(own), "the epoch mode")]
    obstacle = next((rank.obstacle for rank in ranks if rank.obstacle), "")
    wanted = any(rank.wanted for rank in ranks)
    if wanted and not obstacle:
        marks = {rank.mark for rank in ranks}
        if len(marks) > 1 or None in marks:
            obstacle = "the samplers of the ranks draw in different orders"
        elif placed is not None:
            placed.seed = ranks[0].seed
    return obstacle, wanted


def _obstacle(trainer: pl.Trainer, loader: Any, count: int, placed: Placed, ranks: int) -> str:
    if count > 1:
        return f"there are {count} loaders at once"
    if not isinstance(loader, DataLoader):
        return f"a {type(loader).__name__} is no torch DataLoader"
    if isinstance(loader.dataset, IterableDataset):
        return f"{type(loader.dataset).__name__} is iterable"
    if loaders.is_stateful(loader):
        return f"a {type(loader).__name__} saves its own position"
    if (batches := length_of(loader)) is None:
        return NO_LENGTH
    if placed is None and divider_of(source_of(loader)) is None and not loaders.may_replace_samplers(trainer):
        return "`Trainer(use_distributed_sampler=False)` gives each rank its own data"
    return f"there are {batches} batches for {ranks} ranks" if placed is not None and batches < ranks else ""


def _mark(loader: DataLoader[Any], placed: Placed, membership: Membership) -> int | None:
    """Return a checksum of the order in which the script's own sampler draws for all ranks; None if it has none."""
    if placed is not None:
        sampler = loaders.wrapped_by(placed)
        return 0 if sampler is None else mark_of_draws(sampler, loader.dataset)
    source = source_of(loader)
    place = membership.place
    divider = divider_of(source)
    if divider is None or (divider.rank, divider.num_replicas) != (place.rank, place.world_size):
        return None
    return mark_of_draws(source, loader.dataset, partial(shares_in_turn, loader, True))
