"""A language model and texts that need no download."""

from pathlib import Path

import numpy as np
import torch


def texts(folder: Path) -> Path:
    """Sequences of three words in random order, in four files."""
    folder.mkdir()
    generator = np.random.default_rng(0)
    for number in range(4):
        words = generator.choice(["gossip", "replica", "mean"], size=800)
        (folder / f"{number}.txt").write_text(" ".join(words))
    return folder


def tiny_model(folder: Path) -> Path:
    """A GPT-2 with random weights, and a tokenizer whose tokens are bytes."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: number for number, letter in enumerate(letters)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.add_special_tokens(["<end>"])
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>").save_pretrained(folder)
    torch.manual_seed(0)
    config = GPT2Config(
        vocab_size=257, n_positions=32, n_embd=32, n_layer=1, n_head=2, bos_token_id=256, eos_token_id=256
    )
    GPT2LMHeadModel(config).save_pretrained(folder)
    return folder
