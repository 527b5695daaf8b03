"""The error for partners with different parameters, if the partner or the store does not answer at once."""

import json
from unittest.mock import Mock

import pytest
import torch
from torch.distributed import DistNetworkError

from lightning_gossip.exchange.gossip.mismatch import explain_loss
from lightning_gossip.transport.header import LayoutMismatch
from lightning_gossip.transport.interface import PartnerLost


def test_the_names_of_a_slower_partner_are_awaited():
    store = Mock(check=Mock(side_effect=[False, False, True]), get=lambda key: json.dumps({"'theirs'": "float32"}))
    lost = PartnerLost("lost", partner=1)
    lost.__cause__ = LayoutMismatch("other tensors")
    with pytest.raises(RuntimeError, match=r"differ at step 7: .*'theirs'"):
        explain_loss(store, 0, lambda: {"own": torch.ones(2)}, lost, 7)


def test_a_store_that_ended_with_the_partner_does_not_replace_the_error():
    store = Mock(check=Mock(side_effect=DistNetworkError("Broken pipe")))
    explain_loss(store, 1, dict, PartnerLost("lost", partner=0), 7)
    store.set.assert_not_called()
