"""Store a pickled logger: ``python tests/compatibility/write_loggers.py VERSION``.

Put the package that is to write it first on ``PYTHONPATH``.
"""

import contextlib
import pickle
import sys
import tempfile
from pathlib import Path

from lightning_gossip.monitoring.loggers import RankTensorBoardLogger

if __name__ == "__main__":
    file = Path(__file__).resolve().parent / "stored" / f"logger_{sys.argv[1]}.pickle"
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("logs/run/version_2").mkdir(parents=True)
        logger = RankTensorBoardLogger("logs", name="run", prefix="old")
        logger.finalize("success")
        file.write_bytes(pickle.dumps(logger))
