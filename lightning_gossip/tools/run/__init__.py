"""``lightning-gossip run``: ranks on machines of which only one TCP port of the first can be reached.

Machine ``k`` has the address ``127.a.b.k+1`` on all machines, and its ranks listen there (``host/forwarding.py``). On
every other machine, the launcher listens at the same address and ports (``ports``), and carries each connection in a
TLS connection of its own (``streams``, ``keys``). All of those go to machine 0 (``first``), which holds the store and
relays between the others (``joining``). ``launcher`` has what both do, and ``ranks`` starts the program.

One TLS connection for each lets the system share the line as it does without a launcher: a heartbeat never waits behind
a snapshot. SSH channels share one connection, and with asyncssh a byte costs twice the processor time.
"""
