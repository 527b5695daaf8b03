"""Access to Lightning's internals: its names, hooks, counters, loaders and ranks. Read ``patches`` first.

Only :mod:`.names` imports Lightning. Functions that change a Trainer apply patches (:mod:`.patches`), which last until
their argument ``closing`` is closed. Written for, and tested with, lightning 2.6.6.

Behaviour of Lightning 2.6, beside what ``hooks`` and ``trainer.launch.launchers`` explain:

* Optimizer hooks do not run in a step that ``GradScaler`` skips: steps are counted around the optimization.
* The strategy's ``on_train_batch_start`` comes after the callbacks'.
* Checkpoints load before ``strategy.setup``: a resumed run does not take rank 0's parameters there.
* Callbacks' ``on_exception`` runs before the strategy's, and may save: no collective once ``trainer.interrupted``.
* An exception skips ``on_validation_end``: ``on_exception`` restores the replica.
* The learning-rate finder starts and ends training twice in one ``setup``: links and servers end in ``teardown``.
* ``trainer.log_dir`` is a collective: use ``trainer.logger.log_dir``.

Tests: ``tests/trainer/``.
"""
