"""The commands that start Ray's nodes.

Ray asks cloud metadata addresses even with its statistics off. Start it only in a namespace that has no route out.
"""

import secrets

STARTED = "runtime started"
"""What a node prints once it is ready."""


def variables(temporary: str) -> dict[str, str]:
    """Return the environment variables of a new cluster; the path ``temporary`` must be short enough for sockets."""
    found = {"RAY_TMPDIR": temporary, "TMPDIR": temporary, "RAY_USAGE_STATS_ENABLED": "0", "RAY_worker_niceness": "0"}
    return found | {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex()}


def node_arguments(address: str, head: str) -> list[str]:
    """Return Python's arguments for the node at ``address``, which has room for two workers."""
    role = ["--head", "--include-dashboard=false"] if address == head else [f"--address={head}:6379"]
    options = [f"--node-ip-address={address}", "--num-cpus=2", "--object-store-memory=100000000"]
    return ["-um", "ray.scripts.scripts", "start", "--block", *role, *options]
