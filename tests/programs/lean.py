"""Import Lightning with the garbage collector off, which is faster. Import this module first."""

import gc

gc.disable()
import lightning.pytorch  # noqa: E402, F401

gc.freeze()
gc.enable()
