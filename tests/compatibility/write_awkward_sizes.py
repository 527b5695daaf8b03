"""Store mid-epoch checkpoints of an awkward dataset size: ``python tests/compatibility/write_awkward_sizes.py NAME``.

``stored/awkward_sizes_<NAME>.zip`` gets a folder for each script, with ``step=4.ckpt`` and with ``left.json``, the
batches of the epoch that were trained after it. Put the package that is to write them first on ``PYTHONPATH``, and
``tests`` after it. The stored ``balanced`` and ``drop_last`` are of a version that balanced them by default.
"""

import json
import os
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from helpers.awkward_sizes import Script, batches_of, train

STORED = Path(__file__).resolve().parent / "stored"
SAMPLES, SAVED_AT = 343, 4

SCRIPTS = {
    "balanced": lambda: Script(SAMPLES, (16, 16), pause=0.02),
    "drop_last": lambda: Script(SAMPLES, (16, 16), pause=0.02, drop_last=True),
    "equal_steps": lambda: Script(SAMPLES, (16, 16)),
    "unequal_sizes": lambda: Script(SAMPLES, (24, 8)),
}

if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        os.chdir(temporary)
        for name, script in SCRIPTS.items():
            ranks = train(Path(name), script(), save_every=SAVED_AT, max_epochs=1)
            left = [batch for batch in batches_of(ranks, 0) if batch not in batches_of(ranks, 0, until=SAVED_AT)]
            (kept := Path("kept", name)).mkdir(parents=True)
            for path in Path(name).glob(f"step={SAVED_AT}.*"):
                shutil.move(path, kept)
            (kept / "left.json").write_text(json.dumps(left))
        shutil.make_archive(str(STORED / f"awkward_sizes_{sys.argv[1]}"), "zip", "kept")
