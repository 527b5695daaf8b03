"""The files of replica sets on one node: their names, and how they are written, read and removed."""

import contextlib
import errno
import glob
import logging
import os
import pickle
import pickletools
import re
import shutil
import threading
import zipfile
from collections.abc import Callable, Container, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import IO, Any

import torch
from fsspec.core import url_to_fs
from fsspec.implementations.local import LocalFileSystem

from lightning_gossip.checkpointing.trees import arrays
from lightning_gossip.formats.checkpoints import migrated
from lightning_gossip.host import systems
from lightning_gossip.host.helper_thread import HelperThread
from lightning_gossip.host.plain_data import REFUSED

log = logging.getLogger(__name__)

KEY = "lightning_gossip"
"""Key of this package's entry in a checkpoint and in a replica file."""

SAVE_ID = "[0-9a-f]{16}"

_PICKLED_ID = re.compile(rb"(?:X\x10\x00\x00\x00|\x8c\x10)(%b)" % SAVE_ID.encode())
"""A string of 16 such characters, in any protocol of pickle."""

_LARGE = 2**24  # bytes

_FLUSH = 0.02
"""Seconds between two requests to the disk while a file is written."""


NO_RENAME = (errno.ENOSYS, errno.EOPNOTSUPP)
"""The errors of a file system that cannot rename, such as a mounted bucket."""

_SYNCED = (errno.EPERM,)  # of a bucket, for a write after `fsync`
_buckets: set[int] = set()  # such file systems, by their device numbers


class ReplicaFileError(RuntimeError):
    """Error for a replica file that is missing, incomplete, or from another save; the message names the file."""


class Disk:
    """Local files in torch's format, which are read without running code. Lightning's plugins replace the methods."""

    writes_later = False
    """Whether :meth:`write_checkpoint` returns before the file is written."""

    may_convert = False
    """Whether a file may contain other values than those that were written, as a user's plugin can arrange."""

    def maps(self, path: str) -> bool:
        """Whether :meth:`read` can map this file."""
        return systems.replaces_mapped_files()

    def write(self, contents: dict[str, Any], path: str) -> None:
        """Write a replica file, which is complete when this returns."""
        write_atomically(contents, _local(path))

    def write_checkpoint(
        self, contents: dict[str, Any], path: str, wait: Callable[[], None], then: Callable[[], None]
    ) -> None:
        """Write a checkpoint that appears only after ``wait`` has returned.

        ``then`` is called once it is complete, which may be later and in another thread.
        """
        write_atomically(contents, _local(path), wait)
        then()

    def read(self, path: str, mapped: bool = False) -> dict[str, Any]:
        """Return the contents of a file, on the CPU. If it is ``mapped``, only the tensors that are used are read."""
        return torch.load(_local(path), "cpu", weights_only=True, mmap=mapped and self.maps(path))

    def remove(self, path: str) -> None:
        """Remove a folder."""
        shutil.rmtree(path)


def read_checkpoint(disk: Disk, path: str, mapped: bool = False) -> dict[str, Any]:
    """Return the contents of a checkpoint, with this package's entry in today's format.

    Raises:
        ValueError: if the file is empty or cut off, contains no dictionary, or has the format of a later release.
    """
    try:
        contents = disk.read(path, mapped)
    except (EOFError, OSError, RuntimeError, pickle.UnpicklingError) as error:
        if not _is_cut_off(path):
            raise
        raise ValueError(f"{path} is not a checkpoint: the file is empty or incomplete.") from error
    if not isinstance(contents, Mapping):
        raise ValueError(f"{path} is not a checkpoint: it contains a {type(contents).__name__}, not a dictionary.")
    return _in_todays_format(contents, path)


def _is_cut_off(path: str) -> bool:
    """Whether a local file is empty, or begins as torch's archives do and lacks their end."""
    file = local_path(path)
    if file is None or not file.is_file():
        return False
    with file.open("rb") as opened:
        return b"PK".startswith(opened.read(2)) and not zipfile.is_zipfile(opened)


def _in_todays_format(contents: Mapping[str, Any], path: str) -> dict[str, Any]:
    return {**contents, KEY: migrated(contents[KEY], path)} if KEY in contents else dict(contents)


def read_replica(disk: Disk, folder: str, save_id: str, rank: int, mapped: bool = False) -> dict[str, Any]:
    """Return the contents of a rank's file in the ``folder`` of a replica set, with None where it has references.

    Raises:
        ReplicaFileError: if the file is missing, incomplete, rejected, or from another save or rank.
    """
    file = replica_path(folder, rank)
    try:
        loaded = disk.read(file, mapped)
    except FileNotFoundError as error:
        raise ReplicaFileError(f"replica file {file} is missing") from error
    except Exception as error:
        if isinstance(error, pickle.UnpicklingError):
            refused = REFUSED.search(str(error))
            if refused:
                raise ReplicaFileError(
                    f"replica file {file} contains {refused[1]}, which torch does not load by default. If you trust it,"
                    f" call `torch.serialization.add_safe_globals([{refused[1].rpartition('.')[2]}])`. If you trust the"
                    " whole file, use `fit(…, weights_only=False)`"
                ) from error
        raise ReplicaFileError(
            f"replica file {file} is incomplete or unreadable ({type(error).__name__}: {error})"
        ) from error
    entry = loaded.get(KEY, {}) if isinstance(loaded, Mapping) else {}
    if (entry.get("save_id"), entry.get("rank")) != (save_id, rank):
        raise ReplicaFileError(
            f"replica file {file} belongs to save {entry.get('save_id')!r} and rank {entry.get('rank')!r},"
            f" not to save {save_id!r} and rank {rank}"
        )
    return _in_todays_format(loaded, file)


def write_atomically(contents: dict[str, Any], target: Path, wait: Callable[[], None] = lambda: None) -> None:
    """Write to a temporary file beside ``target``, call ``wait``, and rename the file.

    A mounted bucket cannot rename, but shows a file only once it is complete. There ``target`` is written directly.

    Raises:
        OSError: with the cause, such as a full disk, the path and the size of the file.
    """
    temporary = temporary_of(target)
    try:
        with _naming(contents, target):
            target.parent.mkdir(parents=True, exist_ok=True)
            with _noticing_bucket(target.parent, _SYNCED):
                if not _is_bucket(target.parent):
                    _write(contents, temporary, _flushing)
        wait()
        with _naming(contents, target):
            with _noticing_bucket(target.parent, NO_RENAME):
                if not _is_bucket(target.parent):
                    with freed_later(target):
                        os.replace(temporary, target)
                    return
            _write(contents, target, contextlib.nullcontext)
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def _write(contents: dict[str, Any], path: Path, meanwhile: Callable[[IO[bytes]], Any]) -> None:
    with path.open("wb") as file:
        with meanwhile(file):
            _save(contents, file)
        file.flush()
        os.fsync(file.fileno())


def _is_bucket(folder: Path) -> bool:
    return folder.stat().st_dev in _buckets


@contextlib.contextmanager
def _noticing_bucket(folder: Path, refusals: Container[int | None]) -> Iterator[None]:
    """End a block on one of the ``refusals`` of a mounted bucket, and remember its file system."""
    try:
        yield
    except OSError as error:
        if error.errno not in refusals:
            raise
        log.warning("%s acts as a mounted bucket (%s). Files are written there directly.", folder, error.strerror)
        _buckets.add(folder.stat().st_dev)


@contextlib.contextmanager
def freed_later(*files: Path) -> Iterator[None]:
    """Hold large files open while they lose their names, and close them in threads: to free gigabytes takes seconds.

    Nothing waits for these threads before the interpreter's exit, which joins every ``HelperThread``.
    """
    held = []
    for file in files:
        with contextlib.suppress(OSError):
            if os.name == "posix" and file.stat().st_size > _LARGE:
                held.append(os.open(file, os.O_RDONLY))
    try:
        yield
    except BaseException:
        for descriptor in held:
            os.close(descriptor)
        raise
    for descriptor in held:  # a thread for each, so that none stays open for a loader's workers to inherit
        HelperThread(partial(os.close, descriptor), "free", lambda: None)


def remove_save(disk: Disk, folder: str) -> None:
    """Remove the folder of a replica set, without waiting until the system has freed its space."""
    local = local_path(folder)
    try:
        with freed_later(*(() if local is None else local.glob("*.pt"))):
            disk.remove(folder)
    except OSError:  # NFS keeps a hidden name for a file that is open, so the folder was not empty
        disk.remove(folder)


@contextlib.contextmanager
def _naming(contents: dict[str, Any], target: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        storages = (tensor.untyped_storage() for tensor in arrays(contents).values())
        size = sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())
        cause = f"{error.strerror or error}: cannot write {target}, which needs at least {size:,} bytes"
        raise OSError(error.errno, cause) from error


@contextlib.contextmanager
def _flushing(file: IO[bytes]) -> Iterator[None]:
    """Let the disk write while the file is being filled; the system would only begin at the final ``fsync``.

    What is written leaves the page cache, so that the next part reuses its memory and does not push out other data.
    """
    ended = threading.Event()

    def flush() -> None:
        while not ended.wait(_FLUSH):
            os.fsync(file.fileno())
            if hasattr(os, "posix_fadvise"):
                with contextlib.suppress(OSError):  # only advice
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    with ThreadPoolExecutor(1, "flush") as pool:
        flushed = pool.submit(flush)
        try:
            yield
        finally:
            ended.set()
    flushed.result()  # the system reports a failed write only once


def _save(contents: dict[str, Any], file: IO[bytes]) -> None:
    try:
        torch.save(contents, file)
    except RuntimeError as error:  # torch's writer replaces the file's error by one about its position
        if isinstance(error.__context__, OSError):
            raise error.__context__ from None
        raise


def temporary_of(target: Path) -> Path:
    """Return the name of a file while it is written: always the same, so that the next save overwrites it."""
    return target.with_name(f".{target.name}.tmp")


def local_path(path: str | os.PathLike[str]) -> Path | None:
    """Return a local ``path`` with ``~`` and ``file://`` resolved, as Lightning does; None for a remote one."""
    filesystem, name = url_to_fs(str(path))
    return Path(name) if isinstance(filesystem, LocalFileSystem) else None


def _local(path: str) -> Path:
    if (local := local_path(path)) is None:
        raise ValueError(f"{path} is not a local path. Save to a local folder, and copy that.")
    return local


def resolved(path: str | os.PathLike[str]) -> str:
    """Return a local ``path`` with symbolic links resolved, because replica files are beside the target."""
    local = local_path(path)
    return str(path) if local is None else os.path.realpath(local)


def replica_folder(path: str | os.PathLike[str]) -> str:
    """Return the folder of the replica sets to ``path``."""
    return f"{path}.replicas"


def replica_path(folder: str, rank: int) -> str:
    """Return the path of a rank's file in the folder of a replica set."""
    return f"{folder}/rank_{rank}.pt"


def names_in(folder: str) -> list[str]:
    """Return the names in a local or remote folder; none if it does not exist."""
    filesystem, name = url_to_fs(folder)
    try:
        if isinstance(filesystem, LocalFileSystem):
            return os.listdir(name)
        return [os.path.basename(entry.rstrip("/")) for entry in filesystem.ls(name, detail=False)]
    except FileNotFoundError, NotADirectoryError:
        return []


def find_save(save_id: str, *paths: str) -> str:
    """Return the replica set whose checkpoint has or had one of these paths, or another name beside them.

    If there is none, return where it should be.
    """
    for given in paths:
        with contextlib.suppress(Exception):  # a place that this node cannot list; reading reports the cause
            path = resolved(given)
            own = f"{replica_folder(path)}/{save_id}"
            local = local_path(path)
            beside = () if local is None else _beside(local, save_id)
            if found := own if names_in(own) else next(iter(beside), None):
                return str(found)
    return f"{replica_folder(resolved(paths[0]))}/{save_id}"


def _beside(checkpoint: Path, save_id: str) -> Iterator[Path]:
    """Yield the folders of a replica set whose checkpoint, or the folder of that, has been renamed or copied."""
    yield from checkpoint.parent.glob(f"*.replicas/{save_id}")
    yield from checkpoint.parent.parent.glob(f"*/{glob.escape(checkpoint.name)}.replicas/{save_id}")


def save_ids_in(file: Path) -> frozenset[str] | None:
    """Return all strings in a file that may be save ids, without unpickling it; None unless it has torch's format."""
    pickled = _pickle_in(file)
    return None if pickled is None else frozenset(map(bytes.decode, _PICKLED_ID.findall(pickled)))


def number_in(path: str, key: str) -> int | None:
    """Return the integer under the first ``key`` in a local file of torch's format, without unpickling it."""
    file = local_path(path)
    if file is None:
        return None
    pickled = _pickle_in(file)
    if pickled is None:
        return None
    values = (value for code, value, _ in pickletools.genops(pickled) if not code.name.endswith(("PUT", "MEMOIZE")))
    with contextlib.suppress(ValueError):  # a damaged file
        return next((value for name, value in pairwise(values) if name == key and type(value) is int), None)
    return None


def _pickle_in(file: Path) -> bytes | None:
    try:
        with file.open("rb") as opened:
            if opened.read(2) != b"PK":
                return None
            with zipfile.ZipFile(opened) as archive:
                name = next((name for name in archive.namelist() if name.endswith("/data.pkl")), None)
                return None if name is None else archive.read(name)
    except OSError, zipfile.BadZipFile:
        return None
