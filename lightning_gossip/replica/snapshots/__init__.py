"""Parameters in flat buffers: layout, rounding to 8 and 4 bits, and copies between GPU and host."""
