"""Imports torchmetrics without optional packages, which halves the time to import Lightning. `conftest.py` needs it."""

from programs.site import sitecustomize

sitecustomize.undo()
