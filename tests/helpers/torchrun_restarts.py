"""Run programs on two ranks of torchrun, which restarts both when one fails, and check that no process remains."""

import json
import os
import runpy
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch.utilities import rank_zero_only
from torch.distributed.launcher.api import LaunchConfig, elastic_launch

from helpers.environments import LEAN
from helpers.forked_ranks import fork
from helpers.ports import free_port
from helpers.process_list import kill, members, running
from helpers.waiting import LIMIT, until

PROGRAMS = Path(__file__).parents[1] / "programs"
RANKS = 2


def run_attempts(
    folder: Path,
    program: str,
    *arguments: Any,
    nodes: int = 1,
    static: bool = False,
    as_a_user: bool = False,
    **environment: str,
) -> list[dict[str, Any]]:
    """Run a program of `programs/` with ``folder`` as its first argument; return the final output of each rank.

    Args:
        nodes: number of torchrun agents that share the ranks.
        static: assign the node ranks in advance, as with ``--node-rank``: then each agent restarts only its own ranks.
        as_a_user: run the command ``torchrun``; otherwise run its agent in forks of this process, which start faster.
    """
    (folder / "tmp").mkdir(parents=True, exist_ok=True)
    command = [str(PROGRAMS / program), str(folder), *map(str, arguments)]
    environment["TMPDIR"] = str(folder / "tmp")
    (run_commands if as_a_user else fork_agents)(folder, command, nodes, static, environment)
    of_torch = ("torchelastic_", "pytorch-errorfile-")  # files that its agent and the forked processes do not delete
    assert not [path.name for path in (folder / "tmp").iterdir() if not path.name.startswith(of_torch)]
    return [json.loads((folder / f"result_{rank}.json").read_text()) for rank in range(RANKS)]


def fork_agents(folder: Path, command: list[str], nodes: int, static: bool, environment: dict[str, str]) -> None:
    endpoint = f"127.0.0.1:{free_port()}"

    def become() -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # the agent's own handlers are inherited
        signal.signal(signal.SIGINT, signal.default_int_handler)
        torch.set_num_threads(1)
        rank_zero_only.rank = int(os.environ["RANK"])  # as Lightning's import does, which came before this fork
        vars(sys)["argv"] = command
        sys.path.insert(0, str(PROGRAMS))
        runpy.run_path(command[0], run_name="__main__")

    def agent(node: int) -> None:
        os.setsid()  # so that remaining processes can be found
        (folder / f"agent_{node}").write_text(str(os.getpid()))
        os.environ.update(environment)
        tempfile.tempdir = None
        config = LaunchConfig(
            min_nodes=nodes,
            max_nodes=nodes,
            nproc_per_node=RANKS // nodes,
            run_id="run",
            rdzv_backend="static" if static else "c10d",
            rdzv_endpoint=endpoint,
            rdzv_configs={"rank": node} if static else {},
            max_restarts=2,
            start_method="fork",
            local_addr="127.0.0.1",
        )
        elastic_launch(config, become)()

    codes = fork(agent, nodes, LIMIT)
    sessions = [int(path.read_text()) for path in folder.glob("agent_*")]
    try:
        assert codes == [0] * nodes
        until(lambda: not any(map(members, sessions)), look=0.1)
    finally:
        for session in sessions:
            kill(members(session))


def run_commands(folder: Path, command: list[str], nodes: int, static: bool, environment: dict[str, str]) -> None:
    port = free_port()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--max-restarts=2", f"--nproc-per-node={RANKS // nodes}"]
    if nodes == 1:
        torchrun += ["--standalone"]
    elif static:
        torchrun += [f"--nnodes={nodes}", "--master-addr=127.0.0.1", f"--master-port={port}"]
    else:
        torchrun += [f"--nnodes={nodes}", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=run"]
    agents = []
    try:
        with open(folder / "printed.txt", "w") as printed:
            for node in range(nodes):
                own = [f"--node-rank={node}"] if static else []
                agents.append(
                    subprocess.Popen(
                        [*torchrun, *own, *command], env=LEAN | environment, stdout=printed, stderr=subprocess.STDOUT
                    )
                )
        codes = [agent.wait(LIMIT) for agent in agents]
        assert codes == [0] * nodes, (folder / "printed.txt").read_text()[-3000:]
        until(lambda: not started_in(folder), look=0.1)
    finally:
        kill(started_in(folder))
        for agent in agents:
            agent.wait(LIMIT)


def started_in(folder: Path) -> list[Any]:
    """Return the processes whose temporary files are in ``folder``: torchrun starts each rank in its own session."""
    return running(lambda process: process.environ().get("TMPDIR") == str(folder / "tmp"))
