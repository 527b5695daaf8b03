"""When all ranks validate, save and stop, even if they take different numbers of steps. Read ``decisions`` first.

``decisions`` either leaves Lightning's loop as it is, or installs one of the ``modes``. These share a ``context`` that
lasts for the ``fit``. ``intervals`` triggers actions by global step or by time. With fixed data shards, ``throttle``
keeps fast ranks from running ahead, and ``progress`` tells the ``lr_schedules`` how far the run is. The other modules
handle the script's own logs, checkpoints and collectives within an epoch.
"""
