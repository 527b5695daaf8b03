"""The environment of a rank: the variables that torchrun sets."""

from __future__ import annotations

import os

from lightning_gossip.host import forwarding
from lightning_gossip.tools.run.messages import State, ranks_of


def environment_of(rank: int, state: State, restarts: int) -> dict[str, str]:
    """Return the environment of a rank on this node that has been restarted ``restarts`` times on its own."""
    local_ranks = ranks_of(state.node, state.sizes)
    defaults = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": 1}
    if len(local_ranks) > 1:  # else each rank would start a thread for every core; Lightning divides them likewise
        defaults["OMP_NUM_THREADS"] = max(1, len(os.sched_getaffinity(0)) // len(local_ranks))
    variables = {
        forwarding.ADDRESS: state.address,
        "MASTER_ADDR": f"{state.network}.0",
        "MASTER_PORT": state.store_port,
        "RANK": rank,
        "WORLD_SIZE": sum(state.sizes),
        "LOCAL_RANK": local_ranks.index(rank),
        "LOCAL_WORLD_SIZE": len(local_ranks),
        "NODE_RANK": state.node,
        "GROUP_RANK": state.node,
        "GROUP_WORLD_SIZE": len(state.sizes),
        "ROLE_NAME": "default",
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": sum(state.sizes),
        "TORCHELASTIC_RUN_ID": state.network,
        "TORCHELASTIC_RESTART_COUNT": state.restart_count + restarts,
        "TORCHELASTIC_MAX_RESTARTS": state.max_restarts,
        "TORCHELASTIC_ERROR_FILE": "",  # torch's `@record` then logs the error
        "TORCHELASTIC_USE_AGENT_STORE": True,
        "GLOO_SOCKET_IFNAME": "lo",
        "NCCL_SOCKET_IFNAME": "lo",
    }
    return {name: str(value) for name, value in {**defaults, **os.environ, **variables}.items()}
