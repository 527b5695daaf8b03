"""Imports torchmetrics without optional packages, which halves the time to import Lightning. `conftest.py` needs it."""

from __future__ import annotations

from programs.site import sitecustomize

sitecustomize.undo()
