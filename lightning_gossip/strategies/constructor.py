"""What makes ``**options`` in a strategy's constructor behave like arguments that are spelled out."""

import inspect
from collections.abc import Callable
from dataclasses import fields
from functools import wraps
from inspect import Parameter
from typing import Any, cast, get_args, get_type_hints

from lightning_gossip.formats import arguments
from lightning_gossip.trainer.options import CommonOptions
from lightning_gossip.trainer.usage_errors import check_keywords


def takes_options[Init: Callable[..., None]](init: Init) -> Init:
    """Decorate a constructor that ends with ``**options: Unpack[…]``.

    Its signature then shows each option with its default, for ``help`` and LightningCLI. A name that is neither an
    argument nor an option raises a ``TypeError``. The strategy keeps its arguments, as which it is pickled.
    """
    *own, _ = inspect.signature(init).parameters.values()
    [options] = get_args(get_type_hints(init)["options"])
    types = get_type_hints(options)  # evaluated, because LightningCLI looks only among the function's own annotations
    common = [
        Parameter(field.name, Parameter.KEYWORD_ONLY, default=field.default, annotation=types[field.name])
        for field in fields(CommonOptions)
        if field.name in types
    ]
    names = [parameter.name for parameter in (*own, *common)]

    @wraps(init)
    def checked(self: Any, *args: Any, **kwargs: Any) -> None:
        kwargs = arguments.migrated(kwargs)
        check_keywords(type(self).__name__, kwargs, names)
        init(self, *args, **kwargs)
        self._arguments = dict(zip(names[1:], args, strict=False)) | kwargs

    ddp = [Parameter("ddp", Parameter.VAR_KEYWORD)] if "replica_size" in types else []
    vars(checked)["__signature__"] = inspect.Signature([*own, *common, *arguments.REMOVED, *ddp])
    return cast(Init, checked)
