"""Checkpoints of replicas for every kind of loop, on nodes that may share no disk. Read ``writing`` first.

::

    last.ckpt                              the checkpoint, which the first rank writes; contains a save id
    last.ckpt.replicas/<save id>/rank_0.pt the replica file of each rank, on that rank's disk
                                 rank_1.pt

A *replica set* is the folder of replica files with one save id.

* All files of a replica set are complete before its checkpoint gets its name, and only then are older ones removed. A
  checkpoint therefore always refers to complete files, even if a process is killed.
* The first rank's checkpoint decides from which replica set all resume. A rank gets what its disk lacks from the
  others.
* Replica files count only for the content with which they were saved. After a script has changed the checkpoint, all
  ranks start from that file.
* A tensor that several files of a replica set would contain is in one of them. The others have None, and a reference.
* Replica files are found by their save id, and stay while a checkpoint in their directory contains it.
* When a run ends early, each node saves its own replica as a checkpoint that needs no other file (``emergency``).
* ``last`` chooses the checkpoint of a script that asks for its last one, for all front ends.

Tests: ``tests/checkpointing/``.
"""
