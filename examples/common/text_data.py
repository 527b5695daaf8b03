"""Text as bytes in one memory-mapped file, cut into windows; each worker reads the windows of its shard."""

import argparse
import codecs
import hashlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import lightning.pytorch as pl
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import Sampler, SequentialSampler

from common.data_shards import IndexSampler, balanced_loader, make_sampler, place_of
from common.text_files import Texts

CACHE = Path("~/.cache/lightning-gossip").expanduser()
DEFAULT_TEXT = Path(__file__).resolve().parents[1] / "data" / "tiny_shakespeare.txt"
EVALUATION_BATCH = 64
BLOCK = 16  # adjacent windows are held out together, so that few of them continue training text
PARTS = 20  # of 20 blocks, one is for validation and one for the test


class Split(NamedTuple):
    """Numbers of windows, each ascending, 1-D."""

    train: Tensor
    validation: Tensor
    test: Tensor


def split(windows: int) -> Split:
    """Return the numbers of the training windows and of the held-out windows, out of ``windows``."""
    numbers = torch.arange(windows)
    block = numbers // BLOCK % PARTS
    return Split(numbers[block < PARTS - 2], numbers[block == PARTS - 2], numbers[block == PARTS - 1])


def add_text_options(parser: argparse.ArgumentParser, text_bytes: int) -> None:
    """Add the options of examples on text."""
    add = parser.add_argument_group("text").add_argument
    add(
        "--data-dir",
        type=Path,
        metavar="PATH",
        help="a file or a folder: text, or JSON Lines and CSV with `text`, `messages`, or `prompt` and `completion`;"
        " it must have the same content on all nodes. None: examples/data/tiny_shakespeare.txt",
    )
    add("--text-bytes", type=int, default=text_bytes, help="maximum size of the text, including the held-out part")
    add("--text-field", metavar="NAME", help="the JSON key or CSV column that holds the text")
    add(
        "--tsv-quotes",
        choices=("text", "csv"),
        help="whether double quotes in TSV files belong to the text, or enclose cells; None: the file must show it",
    )
    add(
        "--encoding",
        type=known_encoding,
        help="encoding of files that are not Unicode, such as cp1250; None: cp1252",
    )


def known_encoding(name: str) -> str:
    """Return the standard name of an encoding, for argparse."""
    try:
        return codecs.lookup(name).name
    except LookupError:
        raise argparse.ArgumentTypeError(f"must be an encoding such as cp1252 or shift_jis, got {name!r}") from None


def reading(args: argparse.Namespace) -> dict[str, str | None]:
    """Return the arguments ``encoding``, ``field`` and ``tsv_quotes`` of :class:`Texts`."""
    return {
        "encoding": getattr(args, "encoding", None),
        "field": getattr(args, "text_field", None),
        "tsv_quotes": getattr(args, "tsv_quotes", None),
    }


def cached(name: Path, texts: Texts, settings: object, write: Callable[[BinaryIO], object]) -> Path:
    """Return a file that ``write`` fills from ``texts`` at the first call; its name begins like ``name``."""
    digest = hashlib.sha256(repr((texts.identity(), settings)).encode()).hexdigest()[:16]
    target = name.with_stem(f"{name.stem}-{digest}")
    if not (target.exists() and target.with_suffix(".txt").exists()):
        target.parent.mkdir(parents=True, exist_ok=True)
        temporary = target.with_name(f".{target.name}.{os.getpid()}")
        try:
            with temporary.open("wb") as out:
                write(out)
            os.replace(temporary, target)
            temporary.write_text(texts.report(), encoding="utf-8", errors="replace")
            os.replace(temporary, target.with_suffix(".txt"))
        finally:
            temporary.unlink(missing_ok=True)
    return target


def print_sources(file: Path) -> None:
    """Print what was read for a :func:`cached` file and what was left out, once on each node."""
    if os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0")) == "0":
        print(file.with_suffix(".txt").read_text(encoding="utf-8"), flush=True)


def least_windows(args: argparse.Namespace) -> int:
    """Return the number of training windows that give every rank one batch."""
    return args.batch_size // (args.devices * args.num_nodes if args.data_shares == "whole" else 1)


def corpus(path: Path | None, limit: int | None, cache: Path = CACHE, **options: str | None) -> Path:
    """Return one file with all text in UTF-8; it is written at the first call.

    Args:
        path, options: see :class:`Texts`.
        limit: maximum number of bytes; None for all.
        cache: folder for the file.
    """
    texts = Texts(path, **options)
    return cached(
        cache / "text.bin", texts, limit, lambda out: out.writelines(texts.documents(limit, record_end="\n\n"))
    )


class WindowLoader:
    """Batches of windows, as inputs and the bytes that follow them, each shape ``(batch, context)``, uint8.

    Args:
        data: all bytes, 1-D.
        windows: numbers of the windows to use, 1-D.
        context: bytes of a window.
        batch_size: the size of every batch with a sampler; without one, the last batch may be smaller.
        sampler: yields positions in ``windows``; None for all, in order.

    Raises:
        ValueError: if there is no batch.
    """

    def __init__(
        self,
        data: NDArray[np.uint8],
        windows: Tensor,
        context: int,
        batch_size: int,
        sampler: Sampler[int] | None = None,
    ) -> None:
        self.data = data
        self.windows = windows
        self.context = context
        self.batch_size = batch_size
        self.in_order = sampler is None
        self.sampler = SequentialSampler(windows) if sampler is None else sampler
        self.batch_sampler = None  # Lightning checks whether it shuffles
        if len(self) == 0:
            raise ValueError(
                f"{len(self.sampler)} windows of {context} bytes are less than a batch of {batch_size}:"  # type: ignore[arg-type]
                " give more text, or lower --batch-size"
            )

    def __len__(self) -> int:
        samples = len(self.sampler)  # type: ignore[arg-type]
        return -(-samples // self.batch_size) if self.in_order else samples // self.batch_size

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        sampler = self.sampler
        order = sampler.order() if isinstance(sampler, IndexSampler) else torch.tensor(list(sampler))
        yield from map(self.cut, order[: len(self) * self.batch_size].split(self.batch_size))

    def cut(self, places: Tensor) -> tuple[Tensor, Tensor]:
        """Return the batch of the windows at these positions, 1-D."""
        begins = self.windows[places].numpy()[:, None] * self.context
        window = torch.from_numpy(self.data[begins + np.arange(self.context + 1)])
        return window[:, :-1], window[:, 1:]


class TextData(pl.LightningDataModule):
    """Gives each rank its shard of the training text, and all held-out text for validation and test.

    Args:
        args: the options ``data_dir``, ``text_bytes``, ``batch_size`` (over all ranks), ``data_shares`` and ``seed``.
        context: bytes of a window.
    """

    def __init__(self, args: argparse.Namespace, context: int) -> None:
        super().__init__()
        self.args = args
        self.context = context
        self.data: NDArray[np.uint8] = np.empty(0, np.uint8)
        self.split = split(0)

    def _file(self) -> Path:
        return corpus(self.args.data_dir, self.args.text_bytes, **reading(self.args))

    def check(self) -> None:
        """Print what is read; raise ``ValueError`` if it is too little for a batch, a validation and a test."""
        file = self._file()
        print_sources(file)
        rounds, rest = divmod(least_windows(self.args) - 1, BLOCK * (PARTS - 2))
        least = max(BLOCK * (PARTS - 1) + 1, rounds * BLOCK * PARTS + rest + 1) * self.context + 1
        if (size := file.stat().st_size) < least:
            raise ValueError(f"{size:,} bytes of text are too few: it takes {least:,}. Give more, within --text-bytes")

    def prepare_data(self) -> None:
        self._file()

    def setup(self, stage: str) -> None:
        if not len(self.data):
            self.data = np.memmap(self._file(), np.uint8, mode="r")
            self.split = split((len(self.data) - 1) // self.context)

    def train_dataloader(self) -> Any:
        args, windows = self.args, self.split.train
        share, shares, workers = place_of(self.trainer)
        if args.data_shares == "load-balancing":
            cut = WindowLoader(self.data, windows, self.context, EVALUATION_BATCH).cut
            return balanced_loader(len(windows), args.batch_size // workers, cut)
        sampler = make_sampler(args.data_shares, windows, share, shares, args.seed)
        return WindowLoader(self.data, windows, self.context, args.batch_size // workers, sampler)

    def val_dataloader(self) -> Any:
        return WindowLoader(self.data, self.split.validation, self.context, EVALUATION_BATCH)

    def test_dataloader(self) -> Any:
        return WindowLoader(self.data, self.split.test, self.context, EVALUATION_BATCH)
