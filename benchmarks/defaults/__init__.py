"""The default arguments beside DDP."""
