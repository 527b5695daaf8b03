"""Does a second node pay? Whole runs beside the best node alone, by the clock on the wall."""
