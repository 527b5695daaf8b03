"""What a whole `fit` costs each node as the number of nodes grows."""
