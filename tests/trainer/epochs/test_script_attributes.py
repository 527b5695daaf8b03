"""Watching the attributes that a script assigns while it resumes."""

import threading
from contextlib import ExitStack

import cloudpickle
from torch import nn

from lightning_gossip.trainer.epochs.script_attributes import ScriptAttributes


def test_an_assignment_of_the_present_value_counts_and_the_class_is_restored():
    class Layer(nn.Module):
        pass

    layer, other = Layer(), Layer()
    layer.turn = layer.untouched = 0
    with ExitStack() as closing:
        attributes = ScriptAttributes([layer], closing)
        layer.turn = other.untouched = 0
    assert attributes.assigned() == [(vars(layer), {"turn"})]
    assert "__setattr__" not in vars(Layer)


def test_a_class_that_is_pickled_by_value_takes_no_watched_object_along():
    class Layer(nn.Module):
        pass

    unpicklable = Layer()
    unpicklable.lock = threading.Lock()
    with ExitStack() as closing:
        ScriptAttributes([unpicklable], closing)
        assert isinstance(cloudpickle.loads(cloudpickle.dumps(Layer())), Layer)
