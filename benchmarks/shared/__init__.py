"""Code shared by several benchmarks; it depends on none of them.

* Command lines and results: ``options``, ``results_dir``, ``rows``, ``quartiles``, ``tables`` and ``plots``.
* What is trained: ``models``, ``workloads`` and ``trainer``.
* Where it is trained: ``ranks`` starts processes, optionally in ``namespaces``. ``simulation`` needs only one process.
* Speeds: ``side_by_side`` alternates blocks of steps, ``plain_loop`` and ``ddp_hooks`` are baselines, and ``meters``
  measures everything but time.
"""
