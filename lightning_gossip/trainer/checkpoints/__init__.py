"""What Lightning's strategies save, and how they resume. Read :mod:`lightning_gossip.saves` first, then ``saving``."""
