"""A rank without torch that loads, trains and saves, as its launcher sees it: [MIN_RANKS [RESTARTS]].

It creates the file PHASE_RANK in each phase, and stays there while hold_PHASE_RANK exists. fail_PHASE_RANK makes it
fail once. Training lasts until the file "enough" exists.
"""

import os
import signal
import sys
import time
from pathlib import Path

from lightning_gossip.host import forwarding

rank, signals = os.environ["RANK"], []


def phase(name, note="", is_over=lambda: True):
    Path(f"new_{rank}").write_text(str(note))
    Path(f"new_{rank}").rename(f"{name}_{rank}")
    while True:
        if (failure := Path(f"fail_{name}_{rank}")).exists():
            failure.unlink()
            Path(f"{name}_{rank}").unlink()
            sys.exit(3)
        if is_over() and not Path(f"hold_{name}_{rank}").exists():
            return
        time.sleep(0.02)


phase("load", os.getpid())
absent = forwarding.wait_for_ranks(forwarding.Stage.TRAINING, int(os.environ["WORLD_SIZE"]), *map(int, sys.argv[1:]))
for each in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
    signal.signal(each, lambda number, _: signals.append(signal.Signals(number).name))
watch = forwarding.TrainingWatch()
forwarding.announce(lost_after=30 if sys.argv[1:] else 0)
try:
    facts = f"restart {os.environ['TORCHELASTIC_RESTART_COUNT']} without {absent}"
    phase("train", facts, lambda: signals or watch.failure() or Path("enough").exists())
    if cause := " ".join(signals) or watch.failure():
        print("saving")
        print("saving", file=sys.stderr)
        phase("save", cause)
        phase("saved", " ".join(signals))
        sys.exit(1)
finally:
    watch.close()
phase("export")
phase("exported", " ".join(signals))
