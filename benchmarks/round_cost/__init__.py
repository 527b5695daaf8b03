"""The CPU time of a round of gossip, by codec and with or without the outer step."""
