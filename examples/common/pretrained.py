"""Causal language models of ``transformers`` as LightningModules, with adapters of ``peft`` or all weights trained."""

from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor
from transformers import AutoModelForCausalLM

from common.language_model import TokenPredictor


def load(name: str) -> Any:
    """Return a pretrained model in float32; ``name`` is a Hugging Face model ID or a folder."""
    return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


def with_adapters(model: Any, rank: int) -> Any:
    """Add LoRA adapters of this rank to all linear layers, and freeze the rest; with rank 0 return ``model``."""
    if not rank:
        return model
    return get_peft_model(model, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear"))


def logits(model: Any, tokens: Tensor) -> Tensor:
    """Return the logits of the next tokens, shape ``(batch, length, tokens)``."""
    return model(input_ids=tokens, use_cache=False).logits


class FineTuned(TokenPredictor):
    """Trains a pretrained model without dropout and weight decay; losses are in nats per token.

    Args:
        model: see :func:`load` and :func:`with_adapters`.
        lr, beta: see :class:`TokenPredictor`.
    """

    def __init__(self, model: Any, lr: float, beta: float) -> None:
        super().__init__(model, lr, beta, warmup=0.05, final=0.0, decay=0.0)

    def logits(self, tokens: Tensor) -> Tensor:
        return logits(self.network, tokens)

    def test_step(self, batch: tuple[Tensor, Tensor], batch_idx: int) -> None:
        # not `test_loss`, because the validation uses the same text
        self.log("held_out_loss", self._loss(batch), batch_size=len(batch[0]))
