"""Gossip averaging: learners mix their weights with those of their neighbors.

`mix` and `dpsgd` are transforms of an optax chain, `topology` has the graphs that they run on.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
