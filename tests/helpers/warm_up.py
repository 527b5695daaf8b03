"""Fills the interpreter's caches once, so that forked ranks inherit them."""

import logging
import tempfile
import warnings

import lightning.pytorch as pl
import torch
from torch.utils.data import DataLoader

from helpers.forked_fit import Linear, regression


def warm_up() -> None:
    """Train for a moment in this process.

    A process's first fit is slow: for example, each `isinstance` with an abstract class visits all its subclasses.
    Every forked rank would repeat that work, and copy the memory pages that it writes to.
    """
    if torch.accelerator.device_count():  # a fit would initialize the device and autograd's threads, which forks lack
        return
    logging.disable(logging.INFO)
    try:
        with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore"):
            quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
            trainer = pl.Trainer(accelerator="cpu", max_epochs=2, default_root_dir=folder, **quiet)
            trainer.fit(Linear(), DataLoader(regression(), 4), DataLoader(regression(), 16))
    finally:
        logging.disable(logging.NOTSET)
