"""Runs that continue without lost ranks and admit joining ones (``min_replicas``). Read ``membership`` first."""
