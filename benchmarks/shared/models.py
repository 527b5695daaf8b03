"""The networks of the benchmarks, apart from those of the examples. Stored results depend on their exact layers."""

from itertools import pairwise
from typing import Any

import torch
from common.language_model import Block
from mnist import mlp
from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention

CONTEXT, VOCABULARY, HEADS = 32, 128, 4
"""The sizes of :func:`gpt`."""
USERS, ITEMS, FACTORS = 2000, 1000, 8
"""The sizes of :class:`Factorization`."""
PAST, FUTURE = 48, 12
"""The sizes of :func:`forecaster`."""


def square_layers(count: int, width: int, **options: Any) -> nn.ModuleList:
    """Return unconnected linear layers, for benchmarks in which only the number of weights matters."""
    return nn.ModuleList(nn.Linear(width, width, **options) for _ in range(count))


def perceptron() -> nn.Module:
    """Return the example's MNIST network, the thesis', on flat inputs and without dropout: 2.9 million parameters.

    A speed benchmark needs neither scaled pixels nor dropout's random numbers.
    """
    return nn.Sequential(*(layer for layer in mlp() if isinstance(layer, (nn.Linear, nn.ReLU))))


def convnet() -> nn.Module:
    """Return four 3×3 convolutions with BatchNorm for images of 32×32: 0.4 million parameters, 14 tensors."""
    widths = (3, 32, 64, 128, 256)
    layers: list[nn.Module] = []
    for a, b in pairwise(widths):
        layers += [nn.Conv2d(a, b, 3, padding=1, bias=False), nn.BatchNorm2d(b), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(256 * 4, 10), nn.Unflatten(1, (10,)))


class Transformer(nn.Module):
    """A GPT-like network, by default of 9.7 million parameters in 149 tensors: pre-norm blocks, causal attention.

    Args:
        vocabulary: number of tokens.
        context: tokens a sequence.
        width: the width of the residual stream.
        depth: number of blocks.
        heads: the number of attention heads in each block.
    """

    def __init__(
        self, vocabulary: int = 512, context: int = 32, width: int = 256, depth: int = 12, heads: int = 8
    ) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Parameter(torch.zeros(context, width))
        self.blocks = nn.ModuleList(Block(width, heads) for _ in range(depth))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, vocabulary, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of the next token at each position; shape ``(batch, length, vocabulary)``."""
        x = self.tokens(tokens) + self.positions[: tokens.shape[1]]
        for block in self.blocks:
            x = block(x)
        return self.head(self.norm(x))


class Factorization(nn.Module):
    """Predicts a rating from the embeddings of a user and an item. A batch uses few of their rows."""

    def __init__(self) -> None:
        super().__init__()
        self.users, self.items = nn.Embedding(USERS, 2 * FACTORS), nn.Embedding(ITEMS, 2 * FACTORS)
        for embedding in (self.users, self.items):
            nn.init.normal_(embedding.weight, std=0.1)

    def forward(self, pairs: Tensor) -> Tensor:
        return (self.users(pairs[:, 0]) * self.items(pairs[:, 1])).sum(1)


class Residual(nn.Sequential):
    """Layers with a skip connection."""

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs + super().forward(inputs)


class CausalAttention(nn.Module):
    """Attention over concatenated queries, keys and values."""

    def forward(self, inputs: Tensor) -> Tensor:
        query, key, value = inputs.unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        return scaled_dot_product_attention(query, key, value, is_causal=True).transpose(1, 2).flatten(2)


class PositionEmbedding(nn.Embedding):
    """Adds a learned vector to each position."""

    def forward(self, inputs: Tensor) -> Tensor:
        return inputs + self.weight


def resnet() -> nn.Module:
    """Return four convolutions with BatchNorm, the last with a skip connection."""

    def unit(inputs: int, outputs: int, stride: int = 1) -> list[nn.Module]:
        return [nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU()]

    features = [*unit(3, 16), *unit(16, 32, stride=2), *unit(32, 64, stride=2), Residual(*unit(64, 64))]
    return nn.Sequential(*features, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10))


def gpt(width: int, depth: int) -> nn.Module:
    """Return a pre-norm transformer that predicts the next byte."""
    layers: list[nn.Module] = [nn.Embedding(VOCABULARY, width), PositionEmbedding(CONTEXT, width)]
    for embedding in layers:
        nn.init.normal_(embedding.weight, std=0.1)
    for _ in range(depth):
        layers += [
            Residual(nn.LayerNorm(width), nn.Linear(width, 3 * width), CausalAttention(), nn.Linear(width, width)),
            Residual(nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.ReLU(), nn.Linear(4 * width, width)),
        ]
    return nn.Sequential(*layers, nn.LayerNorm(width), nn.Linear(width, VOCABULARY))


def forecaster() -> nn.Module:
    """Return a perceptron that predicts the next values of a series."""
    hidden = [nn.Linear(PAST, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU()]
    return nn.Sequential(*hidden, nn.Linear(64, FUTURE))


def leaky_mlp(inputs: int, outputs: int) -> nn.Sequential:
    """Return the generator or the discriminator of a small GAN."""
    return nn.Sequential(
        nn.Linear(inputs, 64), nn.LeakyReLU(0.2), nn.Linear(64, 64), nn.LeakyReLU(0.2), nn.Linear(64, outputs)
    )


def keep_tokens(model: nn.Module, used: Tensor) -> None:
    """Remove all tokens but ``used`` from the first and the last layer of a language model, in place."""
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    tied = head.weight is embedding.weight
    embedding.weight = nn.Parameter(embedding.weight.detach()[used])
    head.weight = embedding.weight if tied else nn.Parameter(head.weight.detach()[used])
