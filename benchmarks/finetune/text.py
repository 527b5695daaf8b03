"""A causal language model of Hugging Face that learns the source code of Python's standard library."""

from __future__ import annotations

import copy

import torch
from common.pretrained import load, with_adapters
from common.tensor_data import Labelled, TensorLoader
from common.token_data import windows
from torch import Tensor, nn
from transformers import AutoTokenizer

from benchmarks.finetune.tasks import FineTuning
from benchmarks.shared.replicas import Batch
from benchmarks.shared.workloads import loss

CONTEXT = 32
"""Tokens that a window predicts."""
BATCH = 4
"""Windows per update."""
TEXT_BYTES = 2**18
"""Size of the text: enough that 400 updates use no window twice."""
MEASURED = 128
"""Windows of held-out text: the same for all runs."""


class Text(FineTuning):
    """Trains adapters (LoRA) or all weights.

    The model keeps only the tokens that occur in the text, because the others would cost half of the time.

    Args:
        model: its name.
        lora: rank of the adapters of all linear layers; 0 trains all weights.
    """

    def __init__(self, model: str, lora: int) -> None:
        sets = windows(AutoTokenizer.from_pretrained(model), CONTEXT, None, TEXT_BYTES, MEASURED)
        used = torch.cat([part for labelled in sets for part in labelled]).unique()
        train, self._test = (
            Labelled(*(torch.searchsorted(used, part.contiguous()) for part in labelled)) for labelled in sets
        )
        super().__init__(train, BATCH)
        self._lora = lora
        self._model = load(model)
        keep_tokens(self._model, used)

    def network(self) -> nn.Module:
        """See :meth:`FineTuning.network`."""
        return with_adapters(copy.deepcopy(self._model), self._lora)

    def loss(self, network: nn.Module, batch: Batch) -> Tensor:
        """See :meth:`FineTuning.loss`; in nats a token."""
        return loss(network(input_ids=batch[0], use_cache=False).logits, batch[1])

    def measure(self, network: nn.Module) -> dict[str, float | None]:
        """See :meth:`Task.measure`."""
        losses = [self.loss(network, batch) for batch in TensorLoader(self._test, MEASURED // 8)]
        return {"loss": float(torch.stack(losses).mean()), "accuracy": None}


def keep_tokens(model: nn.Module, used: Tensor) -> None:
    """Remove all tokens but ``used`` from the first and the last layer of a language model, in place."""
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    tied = head.weight is embedding.weight
    embedding.weight = nn.Parameter(embedding.weight.detach()[used])
    head.weight = embedding.weight if tied else nn.Parameter(head.weight.detach()[used])
