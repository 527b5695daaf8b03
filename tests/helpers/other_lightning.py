"""A pytest plugin, `-p helpers.other_lightning`: run the tests with `pytorch_lightning` instead of `lightning`.

The package's classes use it, and imports of `lightning.pytorch` and `lightning.fabric` in tests return its modules.
"""

import sys
from importlib import import_module
from types import ModuleType

from lightning_gossip import use_lightning

OTHER = {"lightning.pytorch": "pytorch_lightning", "lightning.fabric": "lightning_fabric"}
"""The modules of `pytorch_lightning`, by the names that tests import."""

ALSO = ("pytorch_lightning.cli", "pytorch_lightning.utilities.model_helpers")
"""Modules that tests import, but `pytorch_lightning` itself does not."""


def replace_lightning() -> None:
    use_lightning("pytorch_lightning")
    for name in (*OTHER.values(), *ALSO):
        import_module(name)
    lightning = ModuleType("lightning")
    lightning.__path__ = []
    sys.modules["lightning"] = lightning
    for name, other in OTHER.items():
        setattr(lightning, name.partition(".")[2], sys.modules[other])
        for module in [module for module in sys.modules if module == other or module.startswith(f"{other}.")]:
            sys.modules[name + module.removeprefix(other)] = sys.modules[module]


replace_lightning()
