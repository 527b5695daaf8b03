"""A causal language model of Hugging Face that learns the source code of Python's standard library."""

from __future__ import annotations

import copy
from collections.abc import Iterator

import torch
from common.data_shards import make_sampler
from common.language_model import cosine
from common.pretrained import load, with_adapters
from common.tensor_data import Labelled, TensorLoader
from common.token_data import windows
from torch import Tensor, nn
from torch.optim.lr_scheduler import LambdaLR
from transformers import AutoTokenizer

from benchmarks.shared.simulation import Batch, Replica
from benchmarks.shared.workloads import loss
from benchmarks.text.simulated import Run, Task, endless

CONTEXT = 32
"""Tokens that a window predicts."""
BATCH = 4
"""Windows per update."""
TEXT_BYTES = 2**18
"""Size of the text: enough that 400 updates use no window twice."""
WARMUP = 0.05
"""Part of the updates in which the learning rate rises."""
MEASURED = 128
"""Windows of held-out text: the same for all runs."""


class FineTuning(Task):
    """Trains adapters (LoRA) or all weights with AdamW, without weight decay.

    The model keeps only the tokens that occur in the text, because the others would cost half of the time.

    Args:
        model: its name.
        lora: rank of the adapters of all linear layers; 0 trains all weights.
    """

    def __init__(self, model: str, lora: int) -> None:
        sets = windows(AutoTokenizer.from_pretrained(model), CONTEXT, None, TEXT_BYTES, MEASURED)
        used = torch.cat([part for labelled in sets for part in labelled]).unique()
        self._train, self._test = (
            Labelled(*(torch.searchsorted(used, part.contiguous()) for part in labelled)) for labelled in sets
        )
        self._lora = lora
        self._model = load(model)
        keep_tokens(self._model, used)

    def network(self) -> nn.Module:
        """Return a copy of the pretrained network; new weights are random."""
        return with_adapters(copy.deepcopy(self._model), self._lora)

    def loss(self, network: nn.Module, batch: Batch) -> Tensor:
        """Return the mean loss of a batch, in nats per token."""
        return loss(network(input_ids=batch[0], use_cache=False).logits, batch[1])

    def replica(self, run: Run) -> Replica:
        """See :meth:`Task.replica`."""
        torch.manual_seed(run.seed)
        network = self.network()
        trained = [parameter for parameter in network.parameters() if parameter.requires_grad]
        optimizer = torch.optim.AdamW(trained, run.lr, betas=(run.momentum, 0.95), weight_decay=0.0, fused=True)
        warm = max(1, round(WARMUP * run.steps))

        def factor(step: int) -> float:
            return (step + 1) / warm if step < warm else cosine((step - warm) / (run.steps - warm), run.final_lr)

        return Replica(network, lambda batch: self.loss(network, batch), [LambdaLR(optimizer, factor)])

    def batches(self, run: Run, rank: int) -> Iterator[Batch]:
        """See :meth:`Task.batches`."""
        sampler = make_sampler("fixed", self._train.labels, rank, run.ranks, run.seed)
        return endless(TensorLoader(self._train, BATCH // run.ranks, sampler), sampler)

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
