"""Which batches a rank trains (``shares``), and when all validate, save and stop (``decisions``). Read them first.

``choice`` and ``program`` tell whether batches go on demand, and ``ways`` has the ways through an epoch.
``on_demand`` and ``remaining_batches`` change a rank's loaders. With batches on demand, ``steps`` counts the training's
steps, and ``intervals`` acts on them and on the clock. With fixed shares, ``pace`` keeps ranks in step, and
``progress`` tells how far they are. The other modules serve ranks that make different numbers of steps: their
``lr_schedules``, and a user's own logs, saves and collectives within an epoch. ``parts`` holds them for a ``fit``.
"""
