"""Sends the scalars of all ranks to rank 0, so that one TensorBoard shows the whole run.

Logging only appends to a bounded queue. Each rank has one key in the run's key-value store, its *slot*. Whenever the
slot is empty, a helper thread of the rank moves the queued scalars there as one batch. A helper thread of rank 0 moves
the batches from the slots into event files. If rank 0 is slow or has failed, the store therefore holds one batch per
rank, and the queues drop their oldest scalars.
"""

import json
import logging
import os
import threading
import time
import uuid
import zlib
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol, override

from fsspec.core import url_to_fs
from tensorboard.compat.proto.event_pb2 import Event, LogMessage
from torch.distributed import DistError, PrefixStore, Store
from torch.utils.tensorboard import FileWriter, SummaryWriter

from lightning_gossip.coordination.store.server import value_of
from lightning_gossip.host.helper_thread import HelperThread

log = logging.getLogger(__name__)

INTERVAL = 1.0
"""Seconds between two transfers. From 16 to 80 ranks, the interval grows in proportion, to limit the store's load."""

QUEUE_LENGTH = 20_000
"""Maximum number of unsent scalars in the queue of one rank."""

FLUSH_TIMEOUT = 10.0
"""Seconds that the end of a run waits for the last transfer."""


class Scalar(NamedTuple):
    """The arguments of a call of ``add_scalar``, ``add_scalars`` (a dictionary) or ``add_record`` (a string)."""

    tag: str
    value: float | dict[str, float] | str
    step: int | None
    walltime: float


class QueueingWriter(SummaryWriter):
    """A ``SummaryWriter`` that also queues its scalars, so that a :class:`Sender` can send them to rank 0.

    Attributes:
        queue: the scalars that were not sent yet.
        unsent_purge_step: the writer's ``purge_step``; None once it is sent to rank 0. If rank 0's copy were purged a
            second time, TensorBoard would hide this run's own scalars.
    """

    def __init__(self, log_dir: str, filename_suffix: str = "", **kwargs: Any) -> None:
        # rank 0 looks for this suffix to find out whether it can see the original files
        super().__init__(log_dir, filename_suffix=f".{uuid.uuid4().hex[:12]}{filename_suffix}", **kwargs)
        self._is_used = False
        self.queue: deque[Scalar] = deque(maxlen=QUEUE_LENGTH)
        self.unsent_purge_step: int | None = kwargs.get("purge_step")

    @override
    def _get_file_writer(self) -> FileWriter:
        self._is_used = True  # every `add_` method calls this one
        return super()._get_file_writer()

    def remove_if_unused(self) -> None:
        """If nothing was added, close the writer and remove its event file. The folder stays: a script may use it."""
        if self._is_used:
            return
        self.close()
        fs, folder = url_to_fs(self.log_dir)
        for path in fs.find(folder):  # unlike `ls`, it allows that the script has removed the folder
            if path.endswith(self.filename_suffix):
                fs.rm_file(path)

    @override
    def add_scalar(
        self, tag: str, scalar_value: Any, global_step: Any = None, walltime: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        super().add_scalar(tag, scalar_value, global_step, walltime, *args, **kwargs)
        self._enqueue(tag, _as_float(scalar_value), global_step, walltime)

    @override
    def add_scalars(self, main_tag: str, tag_scalar_dict: Any, global_step: Any = None, walltime: Any = None) -> None:
        super().add_scalars(main_tag, tag_scalar_dict, global_step, walltime)
        values = {name: _as_float(value) for name, value in tag_scalar_dict.items()}
        self._enqueue(main_tag, values, global_step, walltime)

    def add_record(self, record: str, step: int) -> None:
        """Write and queue a record of a fit's start or step (:mod:`~lightning_gossip.monitoring.fit_records`)."""
        walltime = time.time()
        _write_record(self, record, step, walltime)
        self._enqueue("", record, step, walltime)

    def _enqueue(self, tag: str, value: float | dict[str, float] | str, step: Any, walltime: Any) -> None:
        walltime = time.time() if walltime is None else float(walltime)
        self.queue.append(Scalar(tag, value, None if step is None else int(step), walltime))


def _write_record(writer: SummaryWriter, record: str, step: int | None, walltime: float) -> None:
    writer._get_file_writer().add_event(Event(log_message=LogMessage(message=record)), step, walltime)


def _as_float(value: Any) -> float:
    return float(value.item() if hasattr(value, "item") else value)


class Endpoint(Protocol):
    """A :class:`Sender` or a :class:`Receiver`. Only the helper thread of :class:`Shipping` calls its methods."""

    def transfer(self, store: Store) -> None:
        """Move waiting scalars from the queue to the store, or from the store to event files."""

    def finish(self, store: Store) -> None:
        """Make the last transfer, when the call of the Trainer ends."""

    def close(self) -> None:
        """Release all resources, also after an error."""


class Sender:
    """Sends the scalars that ``rank`` has logged with ``writer`` to rank 0, through the run's store."""

    def __init__(self, rank: int, writer: QueueingWriter) -> None:
        self._rank = rank
        self._writer = writer
        self._has_warned = False

    def transfer(self, store: Store) -> None:
        """Send the queued scalars if rank 0 has taken the previous batch."""
        if self._writer.queue:
            key = f"next/{self._rank}"
            if not store.check([key]):
                store.set(key, self._take_batch())

    def finish(self, store: Store) -> None:
        """Send the remaining scalars through a second slot, which avoids waiting for rank 0."""
        key = f"last/{self._rank}"
        store.set(key, self._take_batch())
        store.check([key])  # `set` does not wait until the store has the value

    def close(self) -> None:
        """Do nothing: the writer belongs to the logger."""

    def _take_batch(self) -> Any:
        queue = self._writer.queue
        if len(queue) == queue.maxlen and not self._has_warned:
            self._has_warned = True
            log.warning(
                "Rank %d logged more than %d scalars before rank 0 could receive them, so its curves have a gap on rank"
                " 0's node. The event files in %s on this node are complete.",
                self._rank,
                queue.maxlen,
                self._writer.log_dir,
            )
        scalars = [queue.popleft() for _ in range(len(queue))]
        batch = {"suffix": self._writer.filename_suffix, "scalars": scalars}
        if scalars and self._writer.unsent_purge_step is not None:
            batch["purge_step"], self._writer.unsent_purge_step = self._writer.unsent_purge_step, None
        return zlib.compress(json.dumps(batch).encode())


class Receiver:
    """Writes the scalars of each other rank to ``log_dir/rank_<k>``, unless that rank writes there on a shared disk."""

    def __init__(self, log_dir: str, world_size: int) -> None:
        self._log_dir = log_dir
        self._ranks = range(1, world_size)
        self._copies: dict[int, _Copy] = {}

    def transfer(self, store: Store) -> None:
        """Move the batches of scalars that are in the store into event files."""
        for rank in self._ranks:
            keys = f"next/{rank}", f"last/{rank}"
            # read in reverse, so that a sender's last batch is never written before its previous one
            payloads = {key: value_of(store, key) for key in reversed(keys)}
            for key in keys:
                if (payload := payloads[key]) is not None:
                    batch = json.loads(zlib.decompress(payload))
                    scalars = [Scalar(*scalar) for scalar in batch["scalars"]]
                    self._copy_of(rank, batch["suffix"]).write(scalars, batch.get("purge_step"))
                    store.delete_key(key)

    def finish(self, store: Store) -> None:
        """Write the remaining batches, after all senders have finished."""
        self.transfer(store)

    def close(self) -> None:
        """Close the event files."""
        for copy in self._copies.values():
            copy.close()

    def _copy_of(self, rank: int, suffix: str) -> _Copy:
        if rank in self._copies and self._copies[rank].suffix != suffix:  # the rank has restarted
            self._copies.pop(rank).close()
        if rank not in self._copies:
            self._copies[rank] = _Copy(os.path.join(self._log_dir, f"rank_{rank}"), suffix)
        return self._copies[rank]


class _Copy:
    """The event file in ``folder`` in which rank 0 repeats the scalars of another rank's writer.

    The names of that writer's own files, the originals, end in ``suffix``.
    """

    def __init__(self, folder: str, suffix: str) -> None:
        self.suffix = suffix
        self._folder = folder
        self._copy_suffix = f"{suffix}.copy"
        self._writer: SummaryWriter | None = None
        self._is_shared = False

    def write(self, scalars: list[Scalar], purge_step: int | None) -> None:
        if not self._is_shared:
            self._look_for_original()
        if self._is_shared or not scalars:
            return
        if self._writer is None:
            self._writer = SummaryWriter(self._folder, purge_step=purge_step, filename_suffix=self._copy_suffix)
        for scalar in scalars:
            if isinstance(scalar.value, str):
                _write_record(self._writer, scalar.value, scalar.step, scalar.walltime)
            elif isinstance(scalar.value, dict):
                self._writer.add_scalars(*scalar)
            else:
                self._writer.add_scalar(*scalar)
        self._writer.flush()

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()

    def _look_for_original(self) -> None:
        """Delete the copy if the sender's event file is visible. A network file system may show it a minute late."""
        fs, path = url_to_fs(self._folder)
        fs.invalidate_cache(path)
        files = fs.find(path)
        if any(file.endswith(self.suffix) for file in files):
            self._is_shared = True
            self.close()
            for file in files:
                if file.endswith(self._copy_suffix):
                    fs.rm(file)


class Shipping:
    """Runs a :class:`Sender` or a :class:`Receiver` in a helper thread. An error stops the transfers, not training.

    Args:
        endpoint: the receiver on rank 0, and a sender on every other rank.
        connect: returns a new connection to the run's store.
        prefix: the prefix of the store keys; the same on all ranks, and different for each logger.
        world_size: number of ranks.
    """

    def __init__(self, endpoint: Endpoint, connect: Callable[[], Store], prefix: str, world_size: int = 2) -> None:
        self._interval = INTERVAL * min(max(1, world_size / 16), 5)
        self._endpoint = endpoint
        self._connect = connect
        self._prefix = prefix
        self._ending = threading.Event()
        self._thread = HelperThread(self._run, "metrics", self._ending.set)

    def finish(self) -> None:
        """Make the last transfer, and wait up to :data:`FLUSH_TIMEOUT` for it. Further calls do nothing."""
        if self._ending.is_set():
            return
        self._ending.set()
        self._thread.join(FLUSH_TIMEOUT)
        if self._thread.is_alive():
            log.warning("The last scalars did not reach rank 0 within %g s. Each node has its own.", FLUSH_TIMEOUT)

    def _run(self) -> None:
        try:
            connection = self._connect()  # the prefix does not keep a store written in Python alive
            store = PrefixStore(self._prefix, connection)
            while not self._ending.wait(self._interval):
                self._endpoint.transfer(store)
            self._endpoint.finish(store)
        except DistError as error:  # the run reports that the store is gone
            log.debug("scalars no longer reach rank 0: %s", error)
        except OSError as error:
            log.warning("Rank 0 cannot write the scalars of other nodes: %s. Each node has its own.", error)
        finally:
            self._endpoint.close()
