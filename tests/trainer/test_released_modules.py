"""No module outlives its Trainer, so that a sweep in one process does not fill the memory."""

import gc
import signal
import threading
import traceback
import weakref
from contextlib import suppress

import lightning.pytorch as pl
import pytest
import torch.distributed as dist
from helpers.failing_fits import at, spike
from helpers.forked_fit import Linear, regression
from helpers.own_nodes import logs_of, run_nodes
from helpers.schemes import strategy_of
from helpers.waiting import TIMEOUT, until
from lightning.pytorch.callbacks import LambdaCallback
from torch.utils.data import DataLoader

from lightning_gossip.coordination.stop import RunStopped
from lightning_gossip.host.hung_thread import current_frame

pytestmark = pytest.mark.forks


def are_links_connected():
    links = [thread for thread in threading.enumerate() if thread.name.startswith("link-")]
    frames = filter(None, (current_frame(thread.ident) for thread in links))
    return not any(each.f_code.co_name == "_connected" for frame in frames for each, _ in traceback.walk_stack(frame))


def callbacks_for(scheme, raises):
    if scheme != "asynchronous":
        return [at(2, spike)] * raises

    # Its links connect in the background. gloo cannot be interrupted while it connects to a rank that has left, so
    # that thread would keep the exchange until `timeout`.
    def end_connected(trainer, _):
        until(are_links_connected)
        dist.barrier()
        if raises and trainer.is_global_zero:
            spike()

    return [LambdaCallback(on_validation_epoch_end=end_connected)]


def fit_and_forget(scheme, raises, progress_timeout):
    """Return a weak reference to the module of a fit."""
    module = Linear()
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=strategy_of(scheme, start_method="popen", timeout=TIMEOUT, progress_timeout=progress_timeout),
        callbacks=callbacks_for(scheme, raises),
        num_sanity_val_steps=0,
        max_epochs=1,
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    with suppress(ValueError, RunStopped):
        trainer.fit(module, DataLoader(regression(), 4), DataLoader(regression(8), 4))
    assert trainer.interrupted == raises
    return weakref.ref(module)


@pytest.mark.cases("elastic")
@pytest.mark.parametrize("scheme", ["elastic", "pull", "asynchronous", "local sgd", "diloco", "downpour"])
def test_no_module_outlives_its_trainer(tmp_path, scheme):
    def body(rank):
        kept, handlers = [], []
        for raises in (False, True):
            for progress_timeout in (None, TIMEOUT):
                module = fit_and_forget(scheme, raises, progress_timeout)
                gc.collect()
                if module() is not None:
                    kept.append((raises, progress_timeout))
                handlers.append(signal.getsignal(signal.SIGURG))
        return kept, len(set(filter(callable, handlers))) <= 1

    assert run_nodes(tmp_path, "aa", body) == [([], True)] * 2, logs_of(tmp_path, 0)
