"""Tells the :class:`~lightning_gossip.replica.edits.Edits` of an exchange when steps begin and end."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

from lightning_gossip.exchange.interface import Exchange
from lightning_gossip.exchange.run import Run
from lightning_gossip.exchange.wrapper import ExchangeWrapper
from lightning_gossip.replica.edits import Edits
from lightning_gossip.replica.updates import Move, Moved


def watch_edits(run: Run) -> None:
    """Wrap an exchange that would otherwise repeat a script's edits: one with an outer step, or with a server."""
    if run.exchange.edits is not None:
        run.stepper = cast(Exchange, _EditWatcher(run, run.exchange.edits))


class _EditWatcher(ExchangeWrapper):
    """Lies outside the wrappers that change parameters, so that their changes are part of the step."""

    def __init__(self, run: Run, edits: Edits) -> None:
        super().__init__(run)
        run.closing.callback(edits.forget)
        self._run = run
        self._edits = edits

    def begin_step(self) -> None:
        self._edits.begin_step()
        self.inner.begin_step()

    def end_step(self) -> None:
        self.inner.end_step()
        self._edits.end_step()

    @contextmanager
    def around_move(self, moved: Moved) -> Iterator[Move | None]:
        with self.inner.around_move(moved) as move, self._edits.ignoring():
            yield move

    def forget_updates(self) -> None:
        self._edits.forget()
        self.inner.forget_updates()

    def state_dict(self) -> dict[str, Any]:
        """Add the edits, with those that hooks have made in a validation that is not over yet."""
        state = self.inner.state_dict()
        written = () if self._run.consensus is None else self._run.consensus.changed_parameters()
        return state | {"edits": self._edits.state_dict(written)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from :meth:`state_dict`. A rank that joins, or a run that had no outer step, has no such entry."""
        self._edits.forget()
        self.inner.load_state_dict(state)
        if "edits" in state:
            self._edits.load_state_dict(state["edits"])
