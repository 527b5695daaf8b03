"""Fine-tune a GPT-2 of transformers, whose output layer shares its weights with the embedding, in a LightningModule."""

from typing import Any

import torch
from lightning import LightningModule, Trainer
from lightning.pytorch.callbacks import Callback
from recorded import OUT, Recorded, by_name
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import GPT2Config, GPT2LMHeadModel

PRETRAINED = OUT / "pretrained"


class Recorder(Recorded, Callback):
    pass


class FineTuned(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.model = GPT2LMHeadModel.from_pretrained(PRETRAINED)
        self.model.train()

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        loss: Tensor = self.model(input_ids=batch, labels=batch).loss
        self.log("loss", loss)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=3e-3)


def texts() -> Any:
    """Return sequences that count upwards from a random number."""
    starts = torch.randint(0, 50, (128, 1), generator=torch.Generator().manual_seed(0))
    return DataLoader(starts + torch.arange(12), batch_size=4, shuffle=True)


def main() -> None:
    torch.manual_seed(0)
    if not PRETRAINED.exists():  # rank 0 comes first, and starts the others
        config = GPT2Config(
            vocab_size=64, n_positions=16, n_embd=32, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0
        )
        GPT2LMHeadModel(config).save_pretrained(PRETRAINED)
    recorder = Recorder()
    trainer = Trainer(
        strategy=by_name(),
        accelerator="cpu",
        devices=2,
        max_epochs=4,
        callbacks=[recorder],
        logger=False,
        enable_progress_bar=False,
        default_root_dir=OUT,
    )
    module = FineTuned()
    trainer.fit(module, texts())
    if recorder.rank:
        return recorder.leave(module)
    module.model.save_pretrained(OUT / "fine-tuned")
    loaded = GPT2LMHeadModel.from_pretrained(OUT / "fine-tuned")
    prompt = torch.arange(5).unsqueeze(0)
    written = loaded.generate(prompt, attention_mask=torch.ones_like(prompt), max_new_tokens=4, do_sample=False)
    return recorder.leave(module.model, loaded, written)


if __name__ == "__main__":
    main()
