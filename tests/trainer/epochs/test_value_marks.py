"""Marks find changes in place, and read no whole dataset for that."""

import numpy as np
import torch

from lightning_gossip.trainer.epochs import marks
from lightning_gossip.trainer.epochs.marks import Mark, size_limit


def test_small_values_are_compared_however_many_large_ones_there_are(monkeypatch):
    monkeypatch.setattr(marks, "_COMPARED", 1000)
    order, table, samples = np.arange(4), torch.zeros(200), [np.zeros(50) for _ in range(10)]
    values = [*samples, order, table]
    limit = size_limit(values)
    before = [Mark.of(value, limit) for value in values]
    for value in values:
        value[0] = 7
    changed = [not mark.has_contents_of(value) for mark, value in zip(before, values, strict=True)]
    assert changed == [False] * 10 + [True, True]


def test_a_mark_does_not_keep_an_array_alive():
    mark = Mark.of(np.zeros(3), limit=100)
    assert mark.value() is None
    assert not mark.is_of(None)
