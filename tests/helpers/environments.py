"""Environment variables for the processes that tests start."""

import os
from pathlib import Path

ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONWARNINGS": "ignore"}
"""The environment of a user's process."""

SITE = str(Path(__file__).parents[1] / "programs" / "site")
LEAN = {**ENVIRONMENT, "PYTHONPATH": os.pathsep.join(filter(None, (SITE, os.environ.get("PYTHONPATH"))))}
"""An environment in which importing Lightning costs half as much (`programs/site`)."""

WITH_EXTRAS = LEAN | {"WITH_EXTRAS": "1"}
"""Like `LEAN`, for programs that need an optional package, such as the examples."""
