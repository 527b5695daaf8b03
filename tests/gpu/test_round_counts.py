"""With room, a round costs its bytes and little else, for the tensors of SmolLM2."""

import pytest
from helpers.on_device import needs_mock_gpu

from benchmarks.gpu.counts import MEMORY, count
from benchmarks.gpu.setups import DEFAULTS_AND_RECIPES
from benchmarks.shared import mock_gpu

needs_compiler = pytest.mark.skipif(mock_gpu.COMPILER is None, reason="the mock GPU needs a C++ compiler")
pytestmark = [pytest.mark.device, needs_mock_gpu, needs_compiler]

HAS_CODEC = {"gossip": False, "gossip-recipe": True, "local-sgd": False, "diloco": True, "downpour": False}


@pytest.mark.cases("local-sgd")
@pytest.mark.parametrize("name", HAS_CODEC)
def test_only_the_payload_crosses_the_bus_in_a_few_calls(name):
    found = count(DEFAULTS_AND_RECIPES[name], MEMORY["room"], scale=64)
    bus, launches = (0.6, 850) if HAS_CODEC[name] else (2.2, 250)
    assert bus / 2 < found["bus"] <= bus, found
    assert found["host"] <= 3, found
    assert found["launches"] <= launches, found
    assert found["waits"] <= 12, found
