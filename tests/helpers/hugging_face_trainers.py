"""Tiny trainings with Hugging Face's Trainer. Importing this skips a test module if transformers is missing."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

import lightning_gossip
from helpers.forked_ranks import run_processes

transformers = pytest.importorskip("transformers")
pytest.importorskip("accelerate")
_ = transformers.Trainer, transformers.GPT2LMHeadModel  # imported once, and not again in each fork

AS_DDP = {"optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0, "save_strategy": "no"}
"""With these settings, a mean of the replicas after every update is DDP's update."""


def texts(rows: int = 40) -> list[dict[str, Tensor]]:
    """Return sequences that count upwards from a random number."""
    starts = torch.randint(0, 20, (rows, 1), generator=torch.Generator().manual_seed(rows))
    first = torch.arange(8) == 0  # it is never predicted
    return [{"input_ids": text, "labels": text.masked_fill(first, -100)} for text in starts + torch.arange(8)]


def made(dropout: float = 0.0) -> Any:
    transformers.set_seed(1)
    sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2}
    drops = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, **drops, bos_token_id=0, eos_token_id=0))
    model.loss_type = "ForCausalLM"  # otherwise the Trainer counts one label too many per row
    return model


def trainer_of(folder: Path, *callbacks: Any, model: Any = None, data=None, in_order=False, **settings: Any) -> Any:
    defaults = {"per_device_train_batch_size": 2, "per_device_eval_batch_size": 2, "learning_rate": 0.01}
    defaults |= {"report_to": [], "disable_tqdm": True, "use_cpu": True, "dataloader_pin_memory": False}
    arguments = transformers.TrainingArguments(str(folder), **(defaults | settings))
    data = {"train_dataset": texts(), "eval_dataset": texts(12)} | (data or {})
    trainer = transformers.Trainer(model or made(), arguments, **data, callbacks=list(callbacks))
    if in_order:
        trainer._get_train_sampler = torch.utils.data.SequentialSampler
    return trainer


def on(**events):
    """Return a callback that calls each function with the state, the control and the model at the event of its name."""
    callback = transformers.TrainerCallback()
    for event, call in events.items():
        setattr(callback, event, partial(_called, call))
    return callback


def run_ranks(folder: Path, body: Callable[[int], Any], ranks: int = 2, **options: Any) -> list[Any]:
    """Call ``body`` on each rank, with the variables that torchrun sets."""

    def with_variables(rank: int) -> Any:
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(ranks), LOCAL_WORLD_SIZE=str(ranks))
        return body(rank)

    return run_processes(folder, ranks, with_variables, **options)


def state_of(model: Any) -> dict[str, Tensor]:
    return {name: value.clone() for name, value in model.state_dict().items()}


def assert_equal(one: dict[str, Tensor], other: dict[str, Tensor]) -> None:
    assert one.keys() == other.keys()
    assert [name for name in one if not torch.equal(one[name], other[name])] == []


def loss_of(model: Any) -> float:
    rows = torch.stack([text["input_ids"] for text in texts(12)])
    with torch.no_grad():
        return float(model.eval()(input_ids=rows, labels=rows).loss)


def _called(call, args, state, control, model, **_):
    call(state, control, model)


def assert_same_change(trained, expected, start):
    """Check that two trainings have changed the weights alike, to a thousandth of the change."""
    error, change = (sum((one[k] - expected[k]).square().sum() for k in start).sqrt() for one in (trained, start))
    assert change > 0
    assert error / change < 1e-3


def mean_after_every_update():
    """Return callbacks that train replicas, and average them right after each update."""
    callback = lightning_gossip.ReplicaCallback(lightning_gossip.LocalSGD, period=1000)
    return [callback, on(on_step_end=lambda *_: callback.replicas.adopt_consensus())]
