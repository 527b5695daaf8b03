"""The five strategies with their default arguments beside DDP, all with the optimizer that suits DDP."""
