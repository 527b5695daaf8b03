"""`lightning-gossip --version`."""

import pytest

from lightning_gossip import __version__
from lightning_gossip.__main__ import main


def test_the_command_prints_the_version(capsys):
    with pytest.raises(SystemExit) as ending:
        main(["--version"])
    assert ending.value.code == 0
    assert capsys.readouterr().out == f"lightning-gossip {__version__}\n"
