"""Metrics and logs of a run with Lightning.

This subpackage may import Lightning, ``strategies`` and the layers below ``strategies``.

* ``monitor`` has the callback that logs the strategy's metrics, such as the bytes sent.
* ``loggers`` has the logger that writes TensorBoard event files on every rank.
* ``run_folder`` lets the ranks agree on one log folder, and writes its ``metadata.json``.
* ``pairing`` names each logger by its arguments, so that a rank finds rank 0's folder before a Trainer runs.
* ``fit_records`` marks the start of each ``fit`` in the event files, so that the report recognizes a resume.
* ``shipping`` sends the scalars of other nodes to rank 0's log folder.

The planner and the report are in :mod:`lightning_gossip.tools`.
"""
