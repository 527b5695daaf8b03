"""Membership of a run: its store, barriers, lost ranks and joining ranks.

Read :mod:`.membership` first: the rest of the package uses it. :mod:`.coordinator` connects one rank with the run's
store. :mod:`.members` is the protocol for lost and joining ranks, as plain data with tables. Nothing here imports
Lightning.
"""
