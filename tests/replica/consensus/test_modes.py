"""Layers that have their own `train` or `eval`."""

import pytest
from torch import nn

from lightning_gossip.replica.consensus.modes import Modes


class Baseline(nn.Linear):
    def eval(self, batch, reward):
        raise AssertionError("this is not a change of mode")


class Merging(Baseline):
    def train(self, mode=True):
        self.is_merged = not mode
        return super().train(mode)


class MergingInEval(Merging):
    def eval(self):
        self.train(False).is_merged = "by eval"


@pytest.mark.parametrize(("kind", "merged"), [(Baseline, None), (Merging, True), (MergingInEval, "by eval")])
def test_eval_is_called_only_if_it_sets_the_mode(kind, merged):
    modes = Modes(nn.Sequential(layer := kind(1, 1)).eval())
    modes.find()
    with modes.training():
        assert not getattr(layer, "is_merged", None)
    assert (layer.training, getattr(layer, "is_merged", None)) == (False, merged)
