"""The time of a whole epoch if some steps are slow."""
