"""All replicas of a run in one process, with the package's update rules and codecs, and time counted in steps.

The losses of synchronous methods are those of real ranks, up to rounding::

    simulator = Simulator(make_replica, Method(exchange="gossip", nodes=4, period=8))
    simulator.train(batches)  # for each step, one batch per node
    model = simulator.consensus()
"""

from benchmarks.shared.simulation.exchanges import Method
from benchmarks.shared.simulation.nodes import Batch, Orthogonalization, Replica
from benchmarks.shared.simulation.simulator import Simulator

__all__ = ["Batch", "Method", "Orthogonalization", "Replica", "Simulator"]
