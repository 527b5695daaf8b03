"""Tests on a device that is not the CPU (`benchmarks/shared/stand_in.py`); they need the mark `forks`.

ranks = on_device(lambda: fit(folder, module, strategy, accelerator=Accelerator()))
"""

from __future__ import annotations

import pytest

from benchmarks.shared import stand_in
from benchmarks.shared.stand_in import Accelerator, device, take_peak

__all__ = ["Accelerator", "device", "on_device", "take_peak"]


def on_device(function, piece=2**11):
    """Return the result of `function`, called in a fork that has the device; its pieces suit small models."""
    if stand_in.COMPILER is None:
        pytest.skip("the stand-in device needs a C++ compiler")

    def with_small_pieces():
        stand_in.use_pieces_of(piece)
        return function()

    return stand_in.run(with_small_pieces)
