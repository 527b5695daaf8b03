"""Which batches a rank trains (``batches``), and when all validate, save and stop (``decisions``)."""
