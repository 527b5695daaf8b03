"""Plain data returns from a checkpoint as it was, and what would take long to save counts as large."""

import math
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path

import numpy as np
import pytest
import torch

from lightning_gossip.trainer.epochs.hook_results import LARGEST
from lightning_gossip.trainer.epochs.stored_values import copied, loaded, size_of, stored

CPU = torch.device("cpu")
VALUES = [
    [1, 2],
    [0.1, 0.2],
    [1, 2.0, True],
    [2**70, 1],
    [],
    {("a", 1): {2}, 3: frozenset("b")},
    OrderedDict(a=Counter("aab")),
    defaultdict(list, a=[Path("x")]),
    deque([np.float32(1)], 3),
    (np.arange(3), torch.ones(2, dtype=torch.bfloat16)),
]


@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_a_value_keeps_its_types(value):
    assert size_of(value, (), LARGEST) < LARGEST
    assert repr(loaded(stored(value), CPU)) == repr(copied(value, CPU)) == repr(value)


def test_other_objects_are_not_stored():
    assert size_of([defaultdict(lambda: 1)], (), LARGEST) == math.inf
    assert stored([iter("a")]) is stored([np.array([object()])]) is NotImplemented


def test_many_items_count_as_large_unless_they_are_numbers():
    assert size_of(list(range(10**6)), (), LARGEST) == 8 * 10**6
    assert size_of([("path", 1)] * 10**5, (), LARGEST) == math.inf
    assert size_of([torch.zeros(())] * 10**4, (), LARGEST) == math.inf
