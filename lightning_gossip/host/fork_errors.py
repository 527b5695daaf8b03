"""Errors of torch in a fork whose parent has used CUDA or autograd. They advise spawn, which fails in a notebook."""

from collections.abc import Callable
from typing import Any

_CAUSES = {
    "Cannot re-initialize CUDA in forked subprocess": "used CUDA",
    "Unable to handle autograd's threading": "called `backward()`, on a host with a GPU",
}


def explaining_fork(target: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call ``target`` in a forked rank, and replace these errors by one with a remedy."""
    try:
        return target(*args, **kwargs)
    except RuntimeError as error:
        for message, cause in _CAUSES.items():
            if message in str(error):
                raise RuntimeError(
                    f"The ranks cannot be forked from a process that has already {cause}. In a notebook, restart the"
                    " kernel and start the ranks before any cell that does so, such as a `fit` on one device. Or write"
                    " the training to a file with `%%writefile train.py`, and run `!python train.py`, which needs no"
                    " restart. In a script, use `start_method='popen'`, the default."
                ) from error
        raise
