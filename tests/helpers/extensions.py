"""The examples of docs/extending.md, and a user's codec without error feedback."""

import torch

from helpers.doc_pages import FENCE, ROOT
from lightning_gossip import Codec

SOURCES = [found["body"] for found in FENCE.finditer((ROOT / "docs/extending.md").read_text(encoding="utf-8"))]


def run_example(source):
    names = {"__name__": __name__}
    exec(source, names)
    return names


Torus, DecayingAlpha, TopK, RandomK = (
    run_example(source)[name]
    for name in ("Torus", "DecayingAlpha", "TopK", "RandomK")
    for source in SOURCES
    if f"class {name}" in source
)


class Halves(Codec):
    """float16, in blocks whose size fits no alignment."""

    block_size = 7

    def nbytes(self):
        return 14

    def encode(self, values):
        return values.half().view(torch.uint8)

    def decode(self, payload):
        return payload.view(torch.float16)
