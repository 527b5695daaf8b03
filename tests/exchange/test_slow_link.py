"""A slow link is not a lost rank: a payload may take longer than the timeout for a silent rank."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from helpers.waiting import LIMIT

from benchmarks.shared.namespaces import INTERFACE, Network, NetworkUnavailable, check_requirements

PROGRAM = Path(__file__).parent.parent / "programs" / "slow_link.py"

pytestmark = [pytest.mark.processes, pytest.mark.faults, pytest.mark.linux]


@pytest.mark.long
def test_a_payload_may_take_longer_than_lost_after() -> None:
    """12 MB at 10 Mbit/s, and a limit of 5 s without a heartbeat: heartbeats use the same link as the payload."""
    try:
        check_requirements()
    except NetworkUnavailable as error:
        pytest.skip(str(error))
    with Network(2) as network:
        network.set_rate(10)
        environment = {**os.environ, "GLOO_SOCKET_IFNAME": INTERFACE, "OMP_NUM_THREADS": "1"}
        ranks = [
            network.start(
                rank,
                [sys.executable, str(PROGRAM), str(rank), network.address(0), "29500"],
                environment,
                stdout=subprocess.PIPE,
            )
            for rank in range(2)
        ]
        results = [json.loads(rank.communicate(timeout=LIMIT)[0]) for rank in ranks]
    assert [rank["members"] for rank in results] == [[0, 1], [0, 1]]
    assert [rank["value"] for rank in results] == [0.5, 0.5]
    assert all(min(rank["seconds"]) > 8 for rank in results), "the link was not slow enough for this test"
