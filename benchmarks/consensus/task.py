"""A causal language model of Hugging Face that learns the source code of Python's standard library."""

import copy
import itertools
from collections.abc import Iterator

import torch
from common.data_shards import make_sampler
from common.pretrained import load
from common.tensor_data import Labelled, TensorLoader
from common.token_data import windows
from torch import Tensor, nn
from transformers import AutoTokenizer

from benchmarks.shared.models import keep_tokens
from benchmarks.shared.workloads import Batch, loss

CONTEXT = 32
"""Tokens that a window predicts."""
TEXT_BYTES = 2**18
"""Size of the text: enough that 400 updates use no window twice."""
MEASURED = 128
"""Windows of held-out text: the same for all runs."""


class FineTuning:
    """A pretrained model and its text.

    The model keeps only the tokens that occur in the text, because the others would cost half of the time.

    Args:
        model: its name.
    """

    def __init__(self, model: str) -> None:
        sets = windows(AutoTokenizer.from_pretrained(model), CONTEXT, None, TEXT_BYTES, MEASURED)
        used = torch.cat([part for labelled in sets for part in labelled]).unique()
        self._train, self._test = (
            Labelled(*(torch.searchsorted(used, part.contiguous()) for part in labelled)) for labelled in sets
        )
        self._model = load(model)
        keep_tokens(self._model, used)

    def network(self) -> nn.Module:
        """Return a copy of the pretrained network."""
        return copy.deepcopy(self._model)

    def loss(self, network: nn.Module, batch: Batch) -> Tensor:
        """Return the mean loss of a batch, in nats per token."""
        return loss(network(input_ids=batch[0], use_cache=False).logits, batch[1])

    def batches(self, size: int, rank: int, ranks: int, seed: int) -> Iterator[Batch]:
        """Yield the batches of a rank's shard without end, in another order in each epoch."""
        sampler = make_sampler("fixed", self._train.labels, rank, ranks, seed)
        loader = TensorLoader(self._train, size, sampler)
        for epoch in itertools.count():
            sampler.set_epoch(epoch)
            yield from loader

    def measure(self, network: nn.Module) -> float:
        """Return the loss on the held-out text."""
        losses = [self.loss(network, batch) for batch in TensorLoader(self._test, MEASURED // 8)]
        return float(torch.stack(losses).mean())
