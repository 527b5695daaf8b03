"""Runs that continue without lost ranks and admit joining ones (``min_replicas``).

Read :mod:`.members` first: the protocol, as plain data with tables, so that every case can be tested without processes.
:mod:`.member_log` keeps it in the store; :mod:`.failure_detection` and :mod:`.joining` extend the coordinator with it.
:mod:`.claims` gives a new process its rank. :mod:`.votes` and :mod:`.retry` let all-reduces and collectives survive a
loss.

A few store keys remain for each fault: a process that joins later reads the whole log, and the earlier claims of its
rank.

Tests: ``tests/coordination/``.
"""
