"""Fine-tune with Hugging Face's Trainer, as a user would; `--resume` continues from the last checkpoint."""

import sys

import torch
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

from lightning_gossip import LocalSGD, ReplicaCallback

starts = torch.randint(0, 20, (1001, 1), generator=torch.Generator().manual_seed(0))
samples = [{"input_ids": text, "labels": text} for text in starts + torch.arange(16)]
trainer = Trainer(
    AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2"),
    TrainingArguments("out", max_steps=200, save_steps=80, logging_steps=20, learning_rate=3e-3, use_cpu=True),
    train_dataset=samples,
    callbacks=[ReplicaCallback(LocalSGD, period="auto", wire_dtype="auto")],
)
trainer.train(resume_from_checkpoint="--resume" in sys.argv)
