"""The division of each step's rows among ranks with different batch sizes."""

import random

import pytest
from torch.utils.data import BatchSampler

from lightning_gossip.batches.data_shard import DataShard, ShardedBatches


def batches_by_rank(rows, sizes, accumulations, drop_last=False):
    shares = [DataShard(rank, sizes, accumulations) for rank in range(len(sizes))]
    return [ShardedBatches(BatchSampler(range(rows), sum(share.turn_sizes), drop_last), share) for share in shares]


@pytest.mark.parametrize(
    ("rows", "sizes", "last"),
    [
        (13, (6, 2), [[8, 9, 10], [11, 12]]),
        (12, (6, 2), [[8, 9], [10, 11]]),
        (10, (6, 2), [[8], [9]]),
        (9, (6, 2), [[8], [8]]),
        (11, (4, 4), [[8, 9], [10, 8]]),
    ],
    ids=["rounded", "no single sample", "a row each", "fewer rows than ranks", "equal sizes, as DDP"],
)
def test_the_last_step(rows, sizes, last):
    assert [list(batches)[-1] for batches in batches_by_rank(rows, sizes, (1, 1))] == last


def test_all_ranks_take_the_same_steps_and_every_row_is_trained_once():
    draw = random.Random(0)
    for _ in range(500):
        ranks, rows, drop_last = draw.randint(2, 4), draw.randint(1, 200), draw.random() < 0.3
        sizes, counts = draw.sample(range(1, 12), ranks), [draw.choice((1, 1, 2, 3)) for _ in range(ranks)]
        shares = [DataShard(rank, sizes, counts) for rank in range(ranks)]
        found = batches_by_rank(rows, sizes, counts, drop_last)
        assert len({len(list(batches)) / count for batches, count in zip(found, counts, strict=True)}) == 1
        for share, batches in zip(shares, found, strict=True):
            assert len(batches) == len(list(batches))
            assert all(0 < len(batch) <= sizes[share.rank] for batch in batches)
            if counts[share.rank] == share.turns:
                assert share.count(rows, drop_last) == sum(map(len, batches))
        trained = [row for batches in found for batch in batches for row in batch]
        rest, in_a_turn = rows % sum(shares[0].turn_sizes), sum(counts) // shares[0].turns
        assert set(trained) == set(range(rows - rest * drop_last))
        fewest = min(*sizes, 2 if rest > in_a_turn else 1)
        assert all(len(batch) >= fewest for batches in found for batch in batches)
        needed = fewest * in_a_turn
        assert len(trained) - len(set(trained)) == (0 if drop_last or not rest else max(0, needed - rest))


def test_the_class_keeps_its_first_import_path():
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    from lightning_gossip.hugging_face import data

    assert data.DataShard is DataShard
