"""The base class by which an option adds to the steps of a run."""

from typing import Any, cast

from lightning_gossip.exchange.interface import Exchange
from lightning_gossip.exchange.run import Run


class ExchangeWrapper:
    """Overrides some methods of :class:`Exchange`, and passes all others on to ``inner``, which may be a wrapper."""

    def __init__(self, run: Run) -> None:
        self.inner = run.stepper
        self._exchange = run.exchange
        self._replica = run.replica
        self._membership = run.membership

    @classmethod
    def attach(cls, run: Run) -> None:
        """Become the outermost wrapper of the run's exchange."""
        run.stepper = cast(Exchange, cls(run))

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "inner"), name)  # a copy has no `inner` at first
