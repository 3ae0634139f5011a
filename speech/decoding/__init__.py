"""From a network's outputs to text: greedy and beam search in JAX, fusion, word search."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
