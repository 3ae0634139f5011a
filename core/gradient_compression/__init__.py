"""Compressed gradients with error feedback: sparse, of low rank, or signs alone.

`scalecom`, `power_sgd` and `error_feedback.error_feedback` come first in an optax chain,
`compressed_gossip.compressed_mix`, which sends weights, is the last.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
