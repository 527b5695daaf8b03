"""Ending the waits of a gloo group from another thread."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from helpers.waiting import SOON, TIMEOUT

from lightning_gossip.transport.link import give_up, gloo_device, gloo_group


@pytest.mark.linux
def test_a_wait_ends_although_the_next_member_has_given_up_first():
    store = torch.distributed.HashStore()
    with ThreadPoolExecutor(3) as pool:
        groups = list(pool.map(lambda index: gloo_group(store, index, 3, gloo_device("127.0.0.1"), TIMEOUT), range(3)))
        for_next, for_last = (pool.submit(groups[0].recv([torch.zeros(1)], peer, 7).wait) for peer in (1, 2))
        give_up(groups[1], 1, 3)
        assert for_next.exception(SOON)
        give_up(groups[0], 0, 3)
        assert for_last.exception(SOON)
