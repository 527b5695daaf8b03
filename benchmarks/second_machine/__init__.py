"""Does a second machine pay? Whole trainings beside the best machine alone, by the clock on the wall."""
