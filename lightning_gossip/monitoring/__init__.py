"""Metrics and logs of a run with Lightning.

This subpackage may import from strategies, from everything below it, and from Lightning. ``monitor`` logs the metrics
of the exchanges, ``loggers`` writes the event files of all ranks, ``run_folder`` finds a common folder for them,
``pairing`` matches the loggers of different ranks before a Trainer does, ``fit_records`` marks resumes in the event
files, and ``shipping`` sends the scalars to rank 0.
The planner and the report are in :mod:`lightning_gossip.tools`.
"""
