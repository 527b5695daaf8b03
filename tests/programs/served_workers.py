"""Load two epochs with workers of a fork server, which SIGTERM to the process group ends within the first.

The script has started that server itself, so it is not sheltered.
"""

import os
import signal
import time
from contextlib import ExitStack
from multiprocessing import forkserver

from torch.utils.data import DataLoader
from torch.utils.data._utils import MP_STATUS_CHECK_INTERVAL

from lightning_gossip.trainer.data.workers import shelter_workers

RANK = int(os.environ.setdefault("SERVED_RANK", str(os.getpid())))


def collate(samples):
    if samples == [1] and not os.path.exists("signalled"):
        os.mkdir("signalled")
        os.killpg(RANK, signal.SIGTERM)
        time.sleep(MP_STATUS_CHECK_INTERVAL + 1)  # torch then checks whether its workers live
    return samples[0]


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: None)
    forkserver.ensure_running()
    loader = DataLoader(range(3), num_workers=1, collate_fn=collate)
    with ExitStack() as closing:
        shelter_workers(loader, 0, closing)
        print(*loader, *loader)
    print(loader.multiprocessing_context)
