"""Measure the peak memory of each scheme on the device and on the host, for each byte of trained parameters.

    python -m benchmarks.memory --results-dir logs/results  # needs Linux and a C++ compiler; run only one at a time
    python -m benchmarks.memory --table  # print existing results

The device is a mock GPU (``benchmarks/shared/mock_gpu``). A figure is the slope between two sizes of the model, so
memory of a fixed size is not in it. Models and chunks are 16 times smaller than usual, to save time. The host's figures
are those of rank 0's process without the device, and without Downpour's server. A donor's transfer buffers keep their
size, and distort its host's figure for training. The host's figure for a validation is too low by the gradients, which
the device frees in it. Existing rows are not measured again.
"""

import ctypes
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks import RESULTS
from benchmarks.memory.training import PHASES, Layers, peaks
from benchmarks.shared import mock_gpu
from benchmarks.shared.options import at_least, make_parser
from benchmarks.shared.results_dir import add_results_dir, report_if_all_skipped
from benchmarks.shared.rows import append, find, read, without_origin
from benchmarks.shared.tables import show

FILE = "memory.csv"
DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16}
_ROUNDS: dict[str, Any] = {"period": 2}
_INT4 = _ROUNDS | {"wire_dtype": "int4"}
SETUPS: dict[str, tuple[str, dict[str, Any]]] = {
    "alone": ("alone", {}),
    "local_sgd": ("LocalSGD", _ROUNDS),
    "local_sgd_int4": ("LocalSGD", _INT4),
    "local_sgd_auto": ("LocalSGD", {"period": "auto", "load_balancing": False}),
    "diloco": ("DiLoCo", _ROUNDS | {"wire_dtype": None}),
    "diloco_int4": ("DiLoCo", _INT4),
    "diloco_streaming": ("DiLoCo", _INT4 | {"delay": 1, "fragments": 2}),
    "diloco_donor": ("DiLoCo", _INT4 | {"min_replicas": 1, "restarts": 1}),
    "gossip": ("ElasticGossip", _ROUNDS),
    "gossip_delay": ("ElasticGossip", _ROUNDS | {"delay": 1, "shared_memory": False}),
    "gossip_int4": ("ElasticGossip", _INT4),
    "gossip_outer": ("ElasticGossip", _INT4 | {"outer_momentum": 0.8}),
    "gossip_asynchronous": ("ElasticGossip", _ROUNDS | {"asynchronous": True, "load_balancing": False}),
    "downpour": ("Downpour", {"n_push": 2, "n_pull": 2, "load_balancing": False}),
}
_MOVED = ("local_sgd", "diloco_int4", "gossip_int4", "gossip_outer", "downpour")
WITH_ROOM = {f"{name}_with_room": SETUPS[name] for name in _MOVED}
"""On a device with room for the state of a round, which is in host memory in all other setups."""

SETUPS |= WITH_ROOM
_WIDTH = 256
_M_MMAP_THRESHOLD = -3


def measure(setup: str, dtype: torch.dtype, layers: int) -> dict[str, float]:
    """Return the slopes between models of ``layers`` and twice as many matrices."""

    def train(count: int) -> dict[str, tuple[float, float]]:
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, 2**16)  # freed tensors go back to the system
        np._core.multiarray._set_madvise_hugepage(False)  # one such page is a large part of these models
        mock_gpu.use_chunks_of(_WIDTH**2)
        return peaks(*SETUPS[setup], Layers(count, _WIDTH, dtype), has_room=setup in WITH_ROOM)

    small, large = (mock_gpu.run(partial(train, count), timeout=600, traced=False) for count in (layers, 2 * layers))
    trained = layers * _WIDTH**2 * dtype.itemsize
    slopes = {phase: [(b - a) / trained for a, b in zip(small[phase], large[phase], strict=True)] for phase in PHASES}
    host = {f"host_{phase}": round(slopes[phase][1] - slopes[phase][0], 2) for phase in PHASES[1:4]}
    return {"device": max(device for device, _ in slopes.values())} | host


def main() -> None:
    parser = make_parser(__spec__, __doc__)
    add = parser.add_argument
    add("--setups", nargs="+", choices=tuple(SETUPS), default=list(SETUPS))
    add("--dtypes", nargs="+", choices=tuple(DTYPES), default=list(DTYPES), help="dtypes of the parameters")
    add("--layers", type=at_least(1), default=64, help="layers of the smaller model, each with 65,536 parameters")
    add("--out", type=Path, default=RESULTS, help="folder of the results")
    add_results_dir(parser)
    add("--table", action="store_true", help="print existing results without training")
    args = parser.parse_args()
    for key in ({"setup": setup, "dtype": dtype} for setup in args.setups for dtype in args.dtypes):
        if not args.table and not find(read(args.out / FILE), key):
            append(args.out / FILE, [key | measure(key["setup"], DTYPES[key["dtype"]], args.layers)], digits=3)
    if rows := list(map(without_origin, read(args.out / FILE))):
        show("bytes for each trained byte", list(rows[0]), [list(row.values()) for row in rows])
    if not args.table:
        report_if_all_skipped(args.out)


if __name__ == "__main__":
    main()
