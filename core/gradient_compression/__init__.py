"""Gradient compression with error feedback: sparsification, low-rank and sign compression.

`diloco`, `low_rank_adamw`, `sparse_adamw` and `sparse_sgd` are complete optimizers. `diloco` is the
recommended one for low-bandwidth links.

`scalecom`, `low_rank.low_rank` and `error_feedback.error_feedback` are transforms that compress
gradients and average them across data-parallel replicas. Put them first in an optax chain.
`error_feedback` accepts a compressor, such as ``power_sgd()``, that defines the compression method.
`compressed_gossip.compressed_mix` communicates parameters instead of gradients, and goes last in
the chain.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
