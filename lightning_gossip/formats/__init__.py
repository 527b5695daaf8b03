"""What earlier releases stored. Loading migrates it once, so the rest of the package knows only today's format.

* :mod:`.checkpoints`: this package's entry in checkpoints and replica files, and the files of Hugging Face's Trainer
* :mod:`.exchanges`: the state of a rank's exchange, which custom loops can also store themselves
* :mod:`.arguments`: the arguments of a strategy, in LightningCLI's ``config.yaml`` or in a pickle
* :mod:`.pickles`: pickled strategies and loggers; :mod:`.modules`: the module paths in them
* :mod:`.run_folders`: logged values

To change what is stored after a release, raise :data:`FORMAT`, and add a step from the number before it.

Tests: ``tests/formats/``, ``tests/compatibility/``.
"""

from collections.abc import Mapping
from typing import Any

FORMAT = 3
"""The number of today's format. Releases up to 0.11 wrote none (0), 0.12 wrote 1, and 0.13 and 0.14 wrote 2."""

NUMBERED = {"format": FORMAT}
"""The item that marks a mapping as one of today's format."""


class NewerFormat(ValueError):
    """Error for data that a later release has stored."""


def format_of(stored: Mapping[str, Any], what: str) -> int:
    """Return the number of the format of ``stored``, which ``what`` names.

    Raises:
        NewerFormat: if this release does not know it.
    """
    number = stored.get("format", 0)
    if number not in range(FORMAT + 1):
        raise NewerFormat(
            f"{what} has format {number!r}, but this version of lightning-gossip reads formats up to {FORMAT}. Install"
            " a later release on all nodes."
        )
    return int(number)
