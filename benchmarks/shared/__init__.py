"""Code shared by several benchmarks; it depends on none of them.

Reading order: ``options`` (command lines), ``node``, ``rows`` (CSV files of results), ``quartiles``, ``tables`` and
``plots`` (summaries of results); ``workloads`` (models and data) and ``trainer``; ``processes``, ``ranks`` and
``namespaces`` (starting ranks), ``side_by_side`` (alternating blocks of steps), ``plain_loop`` and ``ddp_hooks`` (other
set-ups to compare with) and ``meters`` (measurements besides time); ``outer_replay`` (outer steps by hand, which tests
use too).
"""
