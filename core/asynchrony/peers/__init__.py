"""Peers: scripts that gossip from their own training loops, and may come and go.

`peer` is what a script calls. Its `member` holds the weights, which `exchanges` offers to others in
the code of `lattice`, unless their `standing` forbids it. `post` and `courier` carry the messages.
"""
