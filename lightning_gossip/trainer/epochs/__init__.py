"""When all ranks validate, save and stop, even if they take different numbers of steps. Read ``decisions`` first.

If all ranks have the same number of batches, a few modules are enough. ``decisions`` wraps Lightning's epoch loop, and
``context`` and ``schedule_state`` hold what lasts for the ``fit``. ``intervals`` triggers actions by time.
``should_stop`` and ``stopping`` end all ranks at one step, if the script or a signal asks for that.
``window`` shows the consensus model to the hooks between two epochs, and ``start`` runs those that start one.
``hook_results`` records the numbers that they set among the ``script_attributes``, for a resume.
``loaded_state`` serves a rank that joins.

Otherwise, one of the ``modes`` adapts the loop, and ``progress`` tells the ``lr_schedules`` how far the run is.
``throttle`` keeps fast ranks from running ahead. The other modules handle the script's own logs, checkpoints and
collectives within an epoch.

Tests: ``tests/trainer/epochs/``.
"""
