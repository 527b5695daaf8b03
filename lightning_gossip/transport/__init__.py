"""Transfer of tensors between ranks, independent of the algorithm.

It may import ``coordination``. Read :mod:`.interface` first: it defines what an exchange needs from a transport.

* :mod:`.header` and :mod:`.link`: connections between two processes, and the header before each payload
* :mod:`.socket_group`: their connection on macOS and Windows, where gloo cannot be interrupted
* :mod:`.gloo_store`: the store through which they connect; :mod:`.listener`: links that are opened without a schedule
* :mod:`.inbox`: how the many links of a large run connect at once
* :mod:`.pairwise`: the transports of synchronous gossip; :mod:`.nccl`: transfers between GPUs
* :mod:`.pieces`: how a large payload is cut, so that its transfer overlaps with the copies from and to a GPU
* :mod:`.reduce_scatter` and :mod:`.all_reduce`: all-reduce of all ranks, or of those that are left
* :mod:`.medium`: what carries its bytes: :mod:`.link_medium`, :mod:`.node_memory` or :mod:`.nccl`
* :mod:`.downloads`: large values that one rank offers to the others
* :mod:`.borrowed_buffer`: idle buffers that others may use; :mod:`.gpu`: calls of a GPU's runtime, and times on it
* :mod:`.pinned_memory`: host memory that a GPU copies in the background

The all-reduce is our own: it sums in a fixed order and in float32 or wider, so all ranks hold the same bits, also with
``wire_dtype``. Shared memory is anonymous, so that the kernel frees it however the processes end.

Behaviour of gloo in torch 2.14, on Linux:

* ``Work.is_completed()`` is False until ``wait()`` returns, and signal handlers do not run in it: helper threads wait.
* A ``wait()`` that times out closes all connections of its group: each pair of ranks has a group of its own.
* A send completes only after the receive is posted, which cannot be withdrawn: receives are posted first.
* A broken connection does not end the wait for a partly transferred payload: links wait for a message that follows it.
* A payload larger than the buffer aborts the process, and a smaller one is accepted: a header with the size goes first.
* Its thread survives a reset by the network, but aborts the process if it writes to a socket that ``ss -K`` destroyed
  (seen once; the cause is read from its source, not reproduced).

In NCCL (read, not run), ``wait()`` does not raise by default, and one call per partner can deadlock: there is one
``batch_isend_irecv`` for all partners.

Tests: ``tests/transport/``.
"""
