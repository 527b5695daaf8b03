"""Metrics and logs of a run with Lightning.

This subpackage may import Lightning, ``strategies`` and the layers below ``strategies``.

* ``monitor`` has the callback that logs the strategy's metrics, such as the bytes sent.
* ``loggers`` has the logger that writes TensorBoard event files on every rank.
* ``shared_folder`` has its base class, which gives all ranks one log folder.
* ``run_folder`` reserves that folder, and tells the other ranks of it.
* ``metadata`` writes the folder's ``metadata.json``.
* ``logger_keys`` names each logger by its arguments, so that a rank finds rank 0's folder before a Trainer runs.
* ``fit_records`` marks the start and end of each ``fit`` in the event files, so that the report recognizes a resume.
* ``shipping`` sends the scalars of other nodes to rank 0's log folder.

The planner and the report are in :mod:`lightning_gossip.tools`.

Tests: ``tests/monitoring/``.
"""
