"""The tensors of one replica: which are shared and trained, their snapshots, and the consensus model.

Read ``models`` first. ``updates``, ``overwrites`` and ``refusals`` have what exchanges need to know about optimizers.
"""
