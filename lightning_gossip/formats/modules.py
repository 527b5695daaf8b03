"""The classes and functions that stored pickles name in modules which no longer exist.

``torch.load`` imports these modules by name, so each has a placeholder in ``sys.modules``. Strategies and loggers now
pickle without private classes, and this list grows only if a class moves that an earlier release has pickled.
"""

import sys
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any

_PACKAGE = __name__.partition(".")[0]
_TOPOLOGIES = "Schedule MatchingPeers UniformPeers WeightedPeers RingPeers ExponentialPeers"
_LAUNCHERS = "ReplicaSubprocessLauncher ReplicaMultiProcessingLauncher"

_FORMER: dict[str, tuple[str, str | None]] = {
    "callbacks": ("GossipMonitor", "monitoring.monitor"),
    "checkpoint": ("AtomicCheckpointIO", "trainer.checkpoints.files"),
    "checkpoints.files": ("AtomicCheckpointIO", "trainer.checkpoints.files"),
    "checkpoints.saving": ("Checkpoints", None),
    "epochs.schedules": ("scheduler_steps", "trainer.epochs.lr_schedules"),
    "exchange.diloco": ("_ResumableRounds", None),
    "exchange.plain": ("Gossip", "loops.gossip"),
    "exchange.rounds.diloco": ("_ResumableRounds", None),
    "exchange.schemes": ("PairwiseGossip PeriodicAveraging", None),
    "gossip": ("Gossip", "loops.gossip"),
    "integration.distribution": ("_new", "trainer.distribution"),
    "integration.launch.launchers": (_LAUNCHERS, None),
    "integration.launchers": (_LAUNCHERS, None),
    "integration.options": ("CommonOptions", None),
    "integration.run_strategy": ("Outcome", None),
    "loggers": ("RankTensorBoardLogger", "monitoring.loggers"),
    "loops.averaging": ("DiLoCo LocalSGD", "loops.rounds"),
    "mixing": ("ElasticMixing PullMixing PushMixing", None),
    "monitoring.pairing": ("LoggerId", None),
    "rules.schedule": (_TOPOLOGIES, "rules.topologies"),
    "schedule": (_TOPOLOGIES, "rules.topologies"),
    "strategies.checkpoint": ("AtomicCheckpointIO", "trainer.checkpoints.files"),
    "strategies.checkpoint_files": ("AtomicCheckpointIO", "trainer.checkpoints.files"),
    "strategies.checkpoints": ("Checkpoints", None),
    "strategies.joined_epoch": ("TrainingData", None),
    "strategies.joining": ("Beginning", None),
    "strategies.launchers": (_LAUNCHERS, None),
    "strategies.lightning_family": ("_new", "trainer.distribution"),
    "strategies.options": ("CommonOptions", None),
    "strategies.parts": ("Outcome", None),
    **dict.fromkeys(("checkpoints", "epochs", "integration", "integration.launch"), ("", None)),
}
"""By module: the names in it, and the module that has them now. None: only the attributes of their objects count."""


class Remains:
    """The attributes of a pickled object whose class no longer exists."""

    def __new__(cls, *fields: Any) -> Remains:
        """Ignore the fields of a named tuple."""
        return super().__new__(cls)

    def __setstate__(self, state: Any) -> None:
        if isinstance(state, dict):  # else it has the slots of a mixing rule
            vars(self).update(state)


def add_placeholders() -> None:
    """Put the former modules into ``sys.modules``. They import nothing until a pickle asks for one of their names."""
    for former in _FORMER:
        module = ModuleType(f"{_PACKAGE}.{former}")
        vars(module)["__getattr__"] = partial(_find, former)
        sys.modules[module.__name__] = module


def _find(former: str, name: str) -> Any:
    names, home = _FORMER[former]
    if name not in names.split():
        raise AttributeError(f"module '{_PACKAGE}.{former}' no longer exists, and has no attribute {name!r}")
    return Remains if home is None else getattr(import_module(f"{_PACKAGE}.{home}"), name)
