"""Put the forked ranks of one `fit` on several nodes, as far as the exchanges know."""

from unittest.mock import patch

from lightning_gossip.membership.fixed import Membership


def on_nodes(layout):
    """Return a context in which each rank is on the node that its letter in ``layout`` names."""
    note = Membership.note_nodes
    return patch.object(Membership, "note_nodes", lambda self, names: note(self, {r: layout[r] for r in names}))
