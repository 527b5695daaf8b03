"""Which batches a rank trains (``shares``), and when all validate, save and stop (``decisions``). Read them first.

``on_demand`` and ``remaining_batches`` change a rank's loaders. The other modules serve ranks that make different
numbers of steps: their ``progress``, their ``lr_schedules``, and a user's own saves and collectives within an epoch.
"""
