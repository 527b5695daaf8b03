"""Code that the examples share. This file imports nothing, so that a plain PyTorch loop does not load Lightning."""
