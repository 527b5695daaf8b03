"""``lightning-gossip run``: a launcher like torchrun that needs only one open TCP port, on the first node.

Node ``k`` has the address ``127.a.b.k`` on all nodes, and its ranks listen there (``host/forwarding.py``). On
every other node the ``launcher`` listens at the same address and ports, and carries each connection to the ``relay``
in a TLS connection of its own (``streams``, ``keys``). The relay splices it with one that the other launcher has opened
in advance. Node 0 has a launcher like the others; it shares a process with the relay and the run's store, and needs
no TLS. ``command`` checks the arguments, which the others call ``job``.

A launcher forwards ports with ``tunnels``, on a ``direct`` path if it has one. It supervises its ``ranks``, which begin
in ``bootstrap`` with torchrun's variables. The relay holds them at the ``startup`` barrier until all are ready.
``messages`` has what both send.

The two launchers at the ends of a connection keep it in one of their ``sessions``, which resumes after a break.
The relay only copies, so a session can move between a direct path and the relay.

One TLS connection for each lets the system share the line as it does without a launcher: a heartbeat never waits behind
a snapshot. SSH channels share one connection, and with asyncssh a byte costs twice the processor time.

Tests: ``tests/tools/``.
"""
