"""The command lines of the benchmarks: one parser, and types of lists."""

import argparse
from collections.abc import Callable, Iterable
from importlib.machinery import ModuleSpec
from pathlib import Path


class _Formatter(argparse.ArgumentDefaultsHelpFormatter, argparse.RawDescriptionHelpFormatter):
    """Shows defaults, and prints the description unchanged."""


def make_parser(module: ModuleSpec | None, description: str | None) -> argparse.ArgumentParser:
    """Return a parser for a module that is run with ``python -m``.

    Args:
        module: its ``__spec__``, which has the name; None for a file that was not started by ``-m``.
        description: the beginning of the ``--help`` text, ``__doc__``.
    """
    prog = None if module is None else f"python -m {module.name.removesuffix('.__main__')}"
    return argparse.ArgumentParser(prog, description=description, formatter_class=_Formatter, allow_abbrev=False)


def add_cifar10_dir(parser: argparse.ArgumentParser) -> None:
    """Add ``--data-dir`` to a benchmark that trains on CIFAR-10."""
    parser.add_argument("--data-dir", type=Path, help="CIFAR-10, as for examples/cifar10.py; downloaded if left out")


def listed[T](convert: Callable[[str], T]) -> Callable[[str], list[T]]:
    """Return an argument type: values separated by commas, each converted by ``convert``.

    A ``ValueError`` or ``argparse.ArgumentTypeError`` of ``convert`` ends the script with its message.
    """

    def convert_all(text: str) -> list[T]:
        try:
            return [convert(part) for part in text.split(",")]
        except ValueError as error:
            raise argparse.ArgumentTypeError(str(error)) from error

    return convert_all


def one_of(known: Iterable[str]) -> Callable[[str], str]:
    """Return an argument type: one of some names."""
    allowed = list(known)

    def check(text: str) -> str:
        if text not in allowed:
            raise argparse.ArgumentTypeError(f"{text!r} is none of {', '.join(allowed)}")
        return text

    return check


def at_least(least: int) -> Callable[[str], int]:
    """Return an argument type: an integer of at least ``least``."""

    def check(text: str) -> int:
        try:
            number = int(text)
        except ValueError as error:
            raise argparse.ArgumentTypeError(f"{text!r} is no whole number") from error
        if number < least:
            raise argparse.ArgumentTypeError(f"must be at least {least}, got {number}")
        return number

    return check


def csv_file(text: str) -> Path:
    """Check the path of a CSV file, which need not exist yet: an argument type."""
    if (path := Path(text)).is_dir():
        raise argparse.ArgumentTypeError(f"{text!r} is a folder, and rows go to one file: {path / 'rows.csv'}")
    return path
