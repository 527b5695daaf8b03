"""Accuracy on MNIST when the ranks hold different classes."""
