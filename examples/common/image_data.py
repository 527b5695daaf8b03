"""MNIST and CIFAR-10 as tensors of pixels: search paths, download, and image folders that are decoded once.

Two layouts are supported: torchvision's own files, and image folders ``train/<class>/*`` and ``test/<class>/*``.
torchvision is imported only for its own files, Pillow only for image folders.
"""

import argparse
import hashlib
import os
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from common.tensor_data import Labelled, Sets, TensorData

CACHE = Path(os.environ.get("XDG_CACHE_HOME", "~/.cache")).expanduser() / "lightning-gossip"
"""Folder for downloads and decoded image folders (one file per folder, replaced if the folder has changed)."""


class DataNotFoundError(Exception):
    """Data are missing or invalid; the message names the expected files and the searched folders."""


@dataclass(frozen=True)
class Source:
    """A dataset of torchvision: its class, a folder that exists if it was downloaded, and its image mode in Pillow.

    ``files`` tells a user what belongs in that folder.
    """

    name: str
    mark: str
    mode: str
    files: str

    def dataset(self, folder: Path, **options: bool) -> Any:
        """Return torchvision's dataset in ``folder``.

        Raises:
            DataNotFoundError: if torchvision is not installed.
        """
        datasets = _needed("torchvision.datasets", f"torchvision downloads {self.name} and reads its files")
        return getattr(datasets, self.name)(folder, **options)


_MNIST_FILES = [f"{part}-{kind}-ubyte" for part in ("train", "t10k") for kind in ("images-idx3", "labels-idx1")]

SOURCES = {
    "mnist": Source("MNIST", "MNIST/raw", "L", f"the unpacked files {', '.join(_MNIST_FILES)}"),
    "cifar10": Source("CIFAR10", "cifar-10-batches-py", "RGB", "the unpacked files of cifar-10-python.tar.gz"),
}


def _needed(module: str, purpose: str) -> Any:
    """Import a module that only one of the layouts needs."""
    try:
        return import_module(module)
    except ModuleNotFoundError as error:
        raise DataNotFoundError(
            f"{purpose}, but {error.name} is not installed. Install it: pip install torchvision pillow"
        ) from error


class ImageData(TensorData):
    """A dataset of images, uint8, of shape ``(samples, channels, height, width)``.

    Args:
        args: as for :class:`TensorData` and :func:`hold_out`, and ``data_dir``.
        source: a key of ``SOURCES``.
    """

    def __init__(self, args: argparse.Namespace, source: str) -> None:
        super().__init__(args)
        self.source = SOURCES[source]

    def prepare_data(self) -> None:
        """Prepare the data on this node; Lightning calls it on rank 0 of each node while the others wait."""
        prepare(self.source, self.args.data_dir)

    def load(self) -> Sets:
        return hold_out(*read(self.source, self.args.data_dir), self.args)


def hold_out(train: Labelled, test: Labelled, args: argparse.Namespace) -> Sets:
    """Move ``args.validation`` random training images into a validation set, unless ``args.validate_on`` is "test".

    Raises:
        ValueError: if the training set or the validation set would be empty.
    """
    if args.validate_on == "test":
        return Sets(train, test, test)
    held_out = args.validation
    if not 0 < held_out < len(train.labels):
        raise ValueError(
            f"--validation must be from 1 to {len(train.labels) - 1}: there are {len(train.labels)} training"
            f" images; got {held_out}"
        )
    order = torch.randperm(len(train.labels), generator=torch.Generator().manual_seed(args.seed))
    return Sets(train.part(order[held_out:]), train.part(order[:held_out]), test)


def prepare(source: Source, data_dir: Path | None) -> None:
    """Download or decode the data if needed; call it once on each node, before :func:`read`.

    Raises:
        DataNotFoundError: as for :func:`read`, and if the download fails.
    """
    read(source, data_dir, download=data_dir is None)


def read(source: Source, data_dir: Path | None, download: bool = False) -> tuple[Labelled, Labelled]:
    """Return training and test set, after :func:`prepare`.

    Raises:
        DataNotFoundError: if a file is missing or damaged, or there is nothing to read.
    """
    folder = data_dir or CACHE
    if data_dir is not None and not (folder / source.mark).is_dir():
        return _decoded(source, folder)
    try:
        train, test = (_tensors(source.dataset(folder, train=train, download=download)) for train in (True, False))
    except (AssertionError, LookupError, OSError, RuntimeError, TypeError, ValueError) as error:  # torchvision's
        advice = f"Put {source.files} there, or leave out --data-dir to download {source.name}."
        if data_dir is None:
            advice = (
                f"Delete it, and the next run downloads it again. Without a network, put {source.files} there, or"
                " point --data-dir at a copy."
            )
        raise DataNotFoundError(f"torchvision cannot read {folder / source.mark}: {error!r}\n{advice}") from error
    return train, test


def _tensors(dataset: Any) -> Labelled:
    """Return the tensors of a torchvision dataset, which has all its data in memory."""
    if len(dataset.targets) != len(dataset.data):
        raise ValueError(f"{len(dataset.targets)} labels for {len(dataset.data)} images")
    pixels = torch.as_tensor(dataset.data)  # MNIST (samples, 28, 28), CIFAR-10 (samples, 32, 32, 3)
    pixels = pixels.unsqueeze(1) if pixels.dim() == 3 else pixels.permute(0, 3, 1, 2)
    return Labelled(pixels.contiguous(), torch.as_tensor(dataset.targets))


def _not_found(source: Source, data_dir: Path) -> str:
    name = source.name
    return (
        f"No {name} in {data_dir.resolve()}. Point --data-dir at a folder DIR with torchvision's files"
        f" (DIR/{source.mark}, as torchvision.datasets.{name}(root=DIR) opens them), or with image folders"
        " (DIR/train/<class>/* and DIR/test/<class>/*). Without --data-dir, torchvision downloads it."
    )


def _decoded(source: Source, folder: Path) -> tuple[Labelled, Labelled]:
    """Return the pixels of image folders from the cache; write the cache first if the folders have changed."""
    if not all((folder / part).is_dir() for part in ("train", "test")):
        raise DataNotFoundError(_not_found(source, folder))
    files = {part: list(_images(folder / part)) for part in ("train", "test")}
    state = _state(files)
    key = hashlib.sha256(str(folder.resolve()).encode()).hexdigest()[:16]
    cache = CACHE / f"{source.name}-{key}.pt"
    if cache.exists() and torch.load(cache, mmap=True, weights_only=True)["state"] == state:
        saved = torch.load(cache, mmap=True, weights_only=True)  # only now: Windows cannot replace a mapped file
        return Labelled(*saved["train"]), Labelled(*saved["test"])
    classes = {part: sorted({file.label for file in found}) for part, found in files.items()}
    if not classes["train"] or classes["train"] != classes["test"]:
        raise DataNotFoundError(
            f"{folder}/train and {folder}/test must hold images of the same classes; found {classes['train']} and"
            f" {classes['test']}"
        )
    decoded = {part: _decode(found, classes["train"], source.mode) for part, found in files.items()}
    _save_atomically({"state": state} | {part: tuple(labelled) for part, labelled in decoded.items()}, cache)
    return decoded["train"], decoded["test"]


class ImageFile(NamedTuple):
    """A file of an image folder: its class, name, path, size in bytes and time of change in ns."""

    label: str
    name: str
    path: str
    size: int
    changed: int


def _images(folder: Path) -> Iterator[ImageFile]:
    """Yield the files of all classes, in order."""
    for entry in sorted(os.scandir(folder), key=lambda e: e.name):
        if entry.is_dir():
            for file in sorted(os.scandir(entry.path), key=lambda e: e.name):
                if file.is_file() and not file.name.startswith("."):
                    stat = file.stat()
                    yield ImageFile(entry.name, file.name, file.path, stat.st_size, stat.st_mtime_ns)


def _state(files: dict[str, list[ImageFile]]) -> str:
    """Return a digest that depends on every file's part, class, name, size and time of change."""
    listed = [(part, [(f.label, f.name, f.size, f.changed) for f in found]) for part, found in files.items()]
    return hashlib.sha256(repr(listed).encode()).hexdigest()


def _decode(files: list[ImageFile], classes: list[str], mode: str) -> Labelled:
    images = _needed("PIL.Image", "Pillow decodes images")
    print(f"Decoding {len(files):,} images; the pixels are saved in {CACHE} for later runs", flush=True)
    pixels: Tensor | None = None
    for i, path in enumerate(file.path for file in files):
        try:
            with images.open(path) as opened:
                image = torch.from_numpy(np.array(opened.convert(mode)))  # (height, width), or with channels at the end
        except OSError as error:
            raise DataNotFoundError(f"{path} is not an image that Pillow can decode: {error}") from error
        image = image.unsqueeze(0) if image.dim() == 2 else image.permute(2, 0, 1)
        if pixels is None:
            pixels = torch.empty((len(files), *image.shape), dtype=torch.uint8)
        if image.shape != pixels.shape[1:]:
            raise DataNotFoundError(
                f"all images must have one size: {path} is {tuple(image.shape)} (channels, height, width), and others"
                f" are {tuple(pixels.shape[1:])}"
            )
        pixels[i] = image
    if pixels is None:
        raise DataNotFoundError("there are no images")
    number = {name: i for i, name in enumerate(classes)}
    return Labelled(pixels, torch.tensor([number[file.label] for file in files]))


def _save_atomically(content: dict[str, Any], path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, suffix=".tmp")
    try:
        with os.fdopen(descriptor, "wb") as file:
            torch.save(content, file)
        os.replace(temporary, path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise
