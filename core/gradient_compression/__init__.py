"""Compressed gradients with error feedback: sparse, of low rank, or signs alone.

`diloco`, `low_rank_adamw`, `sparse_adamw` and `sparse_sgd` are whole optimizers. `scalecom`,
`low_rank.low_rank` and `error_feedback.error_feedback` come first in an optax chain; the last takes
a compressor, such as `power_sgd`. `compressed_gossip.compressed_mix` sends weights, and comes last.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
