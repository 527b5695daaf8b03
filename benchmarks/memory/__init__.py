"""Memory on the device and on the host, for each scheme."""
