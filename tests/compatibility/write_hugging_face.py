"""Store a checkpoint of ``ReplicaCallback``: ``python tests/compatibility/write_hugging_face.py NAME``.

``stored/hugging_face_<NAME>.zip`` gets ``checkpoint-7``, saved in the middle of an epoch with a round in flight, and
``end.pt``, the final model. No number is ever rounded, as in ``write_examples.py``. Put the package that is to write
them first on ``PYTHONPATH``, and ``tests`` after it.

``hugging_face_dfcd5c7.zip`` is a training of :func:`gpt2`. Its ``end.pt`` depends on the processor: do not compare it.
"""

import os
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
import transformers
from helpers.forked_ranks import run_processes
from torch import Tensor, nn
from write_examples import STORED, copied, is_exact

from lightning_gossip import DiLoCo, ReplicaCallback

ROUNDS: dict[str, Any] = {"period": 3, "delay": 2, "wire_dtype": None, "outer_warmup": 0}


class Exact(nn.Module):
    """A layer with integer gradients, which depend on the batch, the replica and its random numbers."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.full((3,), 0.5, dtype=torch.float64))

    def forward(self, x: Tensor) -> dict[str, Tensor]:
        return {"loss": ((x + torch.randint(2, (3,)) + self.weight.detach().sign()) * self.weight).sum()}


def arguments(folder: Path, rank: int, **settings: Any) -> transformers.TrainingArguments:
    """Make this process one of two ranks, and return the arguments for two epochs of ten steps."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    return transformers.TrainingArguments(
        str(folder / "out"),
        use_cpu=True,
        per_device_train_batch_size=2,
        num_train_epochs=2,
        save_steps=7,
        report_to=[],
        disable_tqdm=True,
        **settings,
    )


def gpt2(folder: Path, rank: int, *callbacks: transformers.TrainerCallback) -> transformers.Trainer:
    """Return the Trainer of a tiny GPT-2 with dropout and AdamW."""
    sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 4, "n_layer": 1, "n_head": 2}
    model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    model.loss_type = "ForCausalLM"
    texts = torch.randint(0, 20, (40, 1), generator=torch.Generator().manual_seed(0)) + torch.arange(8)
    data = [{"input_ids": text, "labels": text} for text in texts]
    settings = arguments(folder, rank, learning_rate=0.01)
    return transformers.Trainer(model, settings, train_dataset=data, callbacks=list(callbacks))


def train(folder: Path, resume_from: Path | None = None) -> list[dict[str, Tensor]]:
    """Train :class:`Exact` on two ranks, with checkpoints in ``folder/out``; return each rank's final model."""

    def body(rank: int) -> dict[str, Tensor]:
        model = Exact()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.125, momentum=0.5)
        trainer = transformers.Trainer(
            model,
            arguments(folder, rank, max_grad_norm=0),
            train_dataset=[{"x": row} for row in torch.arange(120).reshape(-1, 3) * 7 % 11 - 5],
            callbacks=[ReplicaCallback(DiLoCo, **ROUNDS, outer_lr=0.5, outer_momentum=0.5)],
            optimizers=(optimizer, torch.optim.lr_scheduler.StepLR(optimizer, step_size=5, gamma=0.5)),
        )
        trainer.train(resume_from_checkpoint=resume_from and str(resume_from))
        return copied(model)

    return run_processes(folder, 2, body)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        kept = Path(temporary, "kept")
        ended = train(Path(temporary))
        assert all(map(is_exact, ended[0].values()))
        shutil.copytree(Path(temporary, "out", "checkpoint-7"), kept / "checkpoint-7")
        (kept / "checkpoint-7" / "training_args.bin").unlink()  # has paths of this host, and no resume reads it
        torch.save(ended[0], kept / "end.pt")
        shutil.make_archive(str(STORED / f"hugging_face_{sys.argv[1]}"), "zip", kept)
