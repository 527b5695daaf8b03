"""Run forked ranks as torchrun would on several nodes, each of which works in a directory of its own."""

import gc
import logging
import multiprocessing
import os
import signal
import socket
import traceback

import torch
import torch.distributed as dist

from helpers.forked_ranks import fork, set_launch_variables


def run_nodes(folder, disks, body):
    """Call ``body`` with each rank, in the directory that its letter in ``disks`` names.

    Return the results; None for a rank that failed. The store is a further process, which outlives all ranks.
    """
    listener = socket.create_server(("127.0.0.1", 0))
    port, nodes = listener.getsockname()[1], list(dict.fromkeys(disks))
    results = [folder / f"result_{rank}.pt" for rank in range(len(disks))]
    for result in results:
        result.unlink(missing_ok=True)

    def become(rank):
        (folder / (disk := disks[rank])).mkdir(exist_ok=True)
        os.chdir(folder / disk)
        variables = {"RANK": rank, "WORLD_SIZE": len(disks), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
        variables |= {"LOCAL_RANK": disks[:rank].count(disk), "LOCAL_WORLD_SIZE": disks.count(disk)}
        variables |= {"GROUP_RANK": nodes.index(disk), "GROUP_WORLD_SIZE": len(nodes), "GLOO_SOCKET_IFNAME": "lo"}
        variables |= {"TORCHELASTIC_RUN_ID": "test", "TORCHELASTIC_USE_AGENT_STORE": True}
        set_launch_variables(**variables)
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        with (folder / f"log_{rank}.txt").open("w") as file:
            logging.getLogger("lightning_gossip").addHandler(logging.StreamHandler(file))
            try:
                torch.save(body(rank), results[rank])
            except BaseException:
                traceback.print_exc(file=file)
                raise

    def hold_store():
        _store = dist.TCPStore(
            "127.0.0.1", port, None, True, wait_for_workers=False, master_listen_fd=listener.fileno()
        )
        signal.pause()

    gc.collect()
    with listener:
        (store := multiprocessing.get_context("fork").Process(target=hold_store)).start()
    try:
        assert None not in fork(become, len(disks)), "a rank hangs"
    finally:
        store.kill()
        store.join()
    return [torch.load(result, weights_only=False) if result.exists() else None for result in results]


def logs_of(folder, rank):
    """Return what the package has logged on a rank of the last run, followed by its traceback."""
    return (folder / f"log_{rank}.txt").read_text()
