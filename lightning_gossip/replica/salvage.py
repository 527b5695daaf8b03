"""What the failure path hands to the writer of an emergency checkpoint."""

from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True, kw_only=True)
class Salvage:
    """The state of a replica after its run has stopped, apart from the module and its optimizers.

    Attributes:
        run_id: eight hexadecimal digits that all ranks of the run share.
        doubt: why the next run must not resume from this replica automatically; empty if it may.
        outer: the state of the outer optimizer; None if this rank has none.
        totals: this rank's counts of exchanges and bytes, by the names of its statistics.
        lacks_server_state: whether a parameter server had optimizer state, which is lost.
        leads_replica: whether other ranks train the same replica, and only this one has ``outer``.
    """

    run_id: str
    doubt: str = ""
    outer: dict[str, Any] | None = None
    totals: dict[str, int] = field(default_factory=dict)
    lacks_server_state: bool = False
    leads_replica: bool = False
