"""Gossip averaging: each data-parallel replica averages its parameters with its neighbors.

`mix` is the optax transform that does the averaging, and `dpsgd` combines it with a local
optimizer. `topology` provides the communication graphs that define which replicas are neighbors.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
