"""Who has written a replica's parameters: an optimizer, an exchange or the script. Read ``record`` first.

It combines what ``samples`` of the values and the tensors' ``versions`` and ``sums`` show. ``edits`` tells the script's
changes that belong to training from those that replace its result.

Tests: ``tests/exchange/``.
"""
