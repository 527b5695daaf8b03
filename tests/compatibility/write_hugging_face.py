"""Store a checkpoint of ``ReplicaCallback``: ``python tests/compatibility/write_hugging_face.py NAME``.

``stored/hugging_face_<NAME>.zip`` gets ``checkpoint-7``, saved in the middle of an epoch with a round in flight, and
``end.pt``, the final model. Put the package that is to write them first on ``PYTHONPATH``, and ``tests`` after it.
"""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
import transformers
from processes import run_processes
from torch import Tensor

from lightning_gossip import DiLoCo, ReplicaCallback


def train(folder: Path, resume_from: Path | None = None) -> list[dict[str, Tensor]]:
    """Train for 20 steps on two ranks, with checkpoints in ``folder/out``; return each rank's final model."""

    def body(rank: int) -> dict[str, Tensor]:
        os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
        transformers.set_seed(1)
        sizes = {"vocab_size": 32, "n_positions": 8, "n_embd": 4, "n_layer": 1, "n_head": 2}
        model = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
        model.loss_type = "ForCausalLM"
        texts = torch.randint(0, 20, (40, 1), generator=torch.Generator().manual_seed(0)) + torch.arange(8)
        arguments = transformers.TrainingArguments(
            str(folder / "out"),
            use_cpu=True,
            per_device_train_batch_size=2,
            learning_rate=0.01,
            num_train_epochs=2,
            save_steps=7,
            report_to=[],
            disable_tqdm=True,
        )
        callback = ReplicaCallback(DiLoCo, period=3, delay=2, wire_dtype=None, outer_warmup=0)
        data = [{"input_ids": text, "labels": text} for text in texts]
        trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[callback])
        trainer.train(resume_from_checkpoint=resume_from and str(resume_from))
        return {name: value.clone() for name, value in model.state_dict().items()}

    return run_processes(folder, 2, body)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        kept = Path(temporary, "kept")
        ended = train(Path(temporary))
        shutil.copytree(Path(temporary, "out", "checkpoint-7"), kept / "checkpoint-7")
        (kept / "checkpoint-7" / "training_args.bin").unlink()  # has paths of this host, and no resume reads it
        torch.save(ended[0], kept / "end.pt")
        shutil.make_archive(str(Path(__file__).with_name("stored") / f"hugging_face_{sys.argv[1]}"), "zip", kept)
