"""A heuristic that tells whether a training step keeps state, by reading its source without running it.

Every expression stands for the set of ``values`` that it may have: objects that exist before the step, or temporary
ones. ``syntax`` walks a function, and ``calls`` follows what it calls, until no set grows any more. The analysis ends
at the first write to an existing object, and at the first call that it cannot resolve. It does not read installed
``libraries``, but knows which of their functions keep no state.

Two kinds of write are allowed, because they cannot change what a later step computes: updates of a torchmetric, and
appending to a list that the step never reads. Library layers, such as BatchNorm, may update their own state.
"""
