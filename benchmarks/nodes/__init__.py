"""Nodes with several ranks each: the traffic between them, step times on a slow link, and a round within one."""

import os

# torch reads it on import, and would warn on every rank that a namespace's address has no host name
os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
