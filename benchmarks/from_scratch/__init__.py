"""Time to target loss of training from scratch on 2, 4 and 8 simulated nodes; see ``README.md``."""
