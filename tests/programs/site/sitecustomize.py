"""Halve the import time of Lightning in programs that tests start.

torchmetrics imports torchvision, SciPy, matplotlib and transformers if they are installed. With this folder on
`PYTHONPATH` it finds only the packages that `pip install lightning-gossip` installs, and these are not among them.

`WITH_EXTRAS=1` hides them only from torchmetrics, for programs that import one of them.
`WITHOUT_LINUX=1` makes the package take its ways for macOS. That is done here, so that it also holds in shards.
"""

import os
import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.metadata import Distribution, PackageNotFoundError
from types import ModuleType

NOT_DEPENDED_ON = ("matplotlib", "scipy", "torchvision", "transformers")


class _Absent(MetaPathFinder):
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> None:
        if name.partition(".")[0] in NOT_DEPENDED_ON:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


_find = Distribution.from_name


def _find_dependency(name: str) -> Distribution:
    if name in NOT_DEPENDED_ON:
        raise PackageNotFoundError(name)
    return _find(name)


sys.meta_path.insert(0, _absent := _Absent())
Distribution.from_name = _find_dependency  # type: ignore[method-assign]  # lightning_utilities asks for versions

if os.environ.get("WITHOUT_LINUX"):
    from lightning_gossip.host import systems

    systems.LINUX = False


def undo() -> None:
    """Let later imports find all packages again; torchmetrics is imported now."""
    import torchmetrics  # noqa: F401

    sys.meta_path.remove(_absent)
    Distribution.from_name = _find  # type: ignore[method-assign]


if os.environ.get("WITH_EXTRAS"):
    undo()
