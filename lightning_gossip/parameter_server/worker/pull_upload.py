"""The copy of a pull to a GPU with room, which runs beside training."""

import threading
from collections.abc import Sequence

from torch import Tensor

from lightning_gossip.replica.snapshots.pipeline import Upload


class PullUpload:
    """Copies each shard's part of one pull as soon as that shard has answered.

    Args:
        target: the buffer on the GPU, 1-D, uint8. The copies follow the current stream's work so far.
        source: the pinned buffer in which the answers arrive.
        parts: the ranges of bytes of each shard.
    """

    def __init__(self, target: Tensor, source: Tensor, parts: Sequence[Sequence[slice]]) -> None:
        self._upload = Upload(target.device)
        self._waiting = {shard: [(target, source, where) for where in own] for shard, own in enumerate(parts)}
        self._lock = threading.Lock()

    def start(self, shard: int) -> None:
        """Start to copy the part of a shard that has answered, unless that has begun; in any thread."""
        with self._lock:
            for target, source, where in self._waiting.get(shard, ()):
                self._upload.copy(target, source, where)
            self._waiting.pop(shard, None)

    def finish(self) -> None:
        """Wait until the whole pull is on the GPU, once all shards have answered."""
        for shard in list(self._waiting):
            self.start(shard)
        self._upload.wait()

    def cancel(self) -> None:
        """Hand both buffers back to the training thread."""
        self._upload.cancel()
        self.release()

    def release(self) -> None:
        """Free the buffers and the event without a call of the device. Python collects answered requests late."""
        self._waiting = {}
        self._upload.release()
