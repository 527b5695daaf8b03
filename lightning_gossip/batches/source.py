"""The object from which a DataLoader takes the indices of its batches."""

from typing import Any

from torch.utils.data import DataLoader


def source_of(loader: DataLoader[Any]) -> Any:
    """Return the source of a loader's batches: its batch sampler, or its sampler if it has no batch sampler."""
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def put_source(loader: DataLoader[Any], source: Any) -> None:
    """Replace the source of a loader's batches (:func:`source_of`)."""
    name = "sampler" if loader.batch_sampler is None else "batch_sampler"
    vars(loader)[name] = source  # a DataLoader does not allow to set this attribute


def length_of(batches: Any) -> int | None:
    """Return the number of batches of a loader or a sampler; None if it is unknown."""
    try:
        return len(batches)
    except TypeError, NotImplementedError:
        return None
