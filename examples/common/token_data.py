"""Text as tokens of a pretrained model, in windows for training and held-out ones."""

import argparse
import random
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import torch
from jinja2 import TemplateError
from torch import Tensor

from common.tensor_data import Labelled, Sets, TensorData, TensorLoader
from common.text_data import CACHE, cached, least_windows, print_sources, reading
from common.text_files import Texts
from common.text_records import as_lines

HELD_OUT = 0.2
"""Part of the text that is held out: the last files of a random order."""
EVALUATION_BATCH = 8


def windows(
    tokenizer: Any, context: int, folder: Path | None, limit: int, held_out: int, **options: str | None
) -> tuple[Labelled, Labelled]:
    """Return training windows and held-out windows, as tokens and those that follow, shape ``(windows, context)``.

    Args:
        tokenizer: the tokenizer of the pretrained model, from ``transformers``.
        context: tokens of a window.
        folder, options: see :class:`Texts`.
        limit: maximum number of bytes; files are taken in a random order, the same at each call.
        held_out: maximum number of held-out windows, which are evenly spread over the held-out text.

    Raises:
        DataNotFoundError: if there is no text.
        ValueError: if there is less than one window for either.
    """
    every = torch.load(_tokens(tokenizer, folder, limit, **options))
    cut = round(len(every) * (1 - HELD_OUT))
    train = every[:cut]
    rest = every[cut:]
    if len(rest) <= context:
        raise ValueError(f"{len(every)} tokens of text are too few for windows of {context}: give more text")
    rest = _cut(rest, context)
    chosen = torch.linspace(0, len(rest.labels) - 1, min(held_out, len(rest.labels))).long()
    return _cut(train, context), rest.part(chosen)


def _cut(tokens: Tensor, context: int) -> Labelled:
    both = tokens.unfold(0, context + 1, context)
    return Labelled(both[:, :-1], both[:, 1:])


def _tokens(tokenizer: Any, folder: Path | None, limit: int, **options: str | None) -> Path:
    """Return a file with all tokens, 1-D, int64; it is kept, so that a second call is fast."""
    texts = Texts(folder, **options)
    random.Random(0).shuffle(texts.files)
    chat = partial(_by_template, tokenizer) if tokenizer.chat_template else as_lines

    def write(out: BinaryIO) -> None:
        tokens: list[int] = []
        for text in texts.documents(limit, chat):
            document = tokenizer(text.decode(errors="replace"), verbose=False)["input_ids"]
            twice = document[:2] == [tokenizer.bos_token_id] * 2  # from the template and from the tokenizer
            tokens += [*document[twice:], tokenizer.eos_token_id]
        torch.save(torch.tensor(tokens), out)

    return cached(CACHE / "tokens.pt", texts, (tokenizer.name_or_path, len(tokenizer), limit), write)


def _by_template(tokenizer: Any, messages: list[dict[str, Any]]) -> str:
    try:
        return tokenizer.apply_chat_template(messages, tokenize=False)
    except TemplateError as error:
        raise ValueError(f"the model's chat template refuses these messages: {error}") from None


class TokenData(TensorData):
    """Gives each rank its shard of the training windows, and all held-out windows for validation and test.

    Args:
        args: as for :class:`TensorData`, and ``data_dir``, ``text_bytes`` and ``context``.
        tokenizer: see :func:`windows`.
        held_out: see :func:`windows`.
    """

    def __init__(self, args: argparse.Namespace, tokenizer: Any, held_out: int = 64) -> None:
        super().__init__(args)
        self._tokenizer = tokenizer
        self._held_out = held_out

    def check(self) -> None:
        """Print what is read; raise ``ValueError`` if it is too little for a batch and a held-out window."""
        args = self.args
        print_sources(_tokens(self._tokenizer, args.data_dir, args.text_bytes, **reading(args)))
        found = len(self.load().train.labels)
        least = least_windows(args)
        if found < least:
            raise ValueError(
                f"{found} training windows of {args.context} tokens are less than a batch of {least}:"
                " give more text, or lower --batch-size or --context"
            )

    def load(self) -> Sets:
        args = self.args
        train, rest = windows(
            self._tokenizer, args.context, args.data_dir, args.text_bytes, self._held_out, **reading(args)
        )
        return Sets(train, rest, rest)

    def val_dataloader(self) -> Any:
        return TensorLoader(self._loaded().validation, EVALUATION_BATCH)

    def test_dataloader(self) -> Any:
        return TensorLoader(self._loaded().test, EVALUATION_BATCH)
