"""Transforms and training tools for arrays and pytrees, independent of any application.

Terms of this package and of those above it:

    learner  a replica: one copy of the model in data-parallel training
    engine   the backend that runs the replicas, such as ``jax.vmap`` or ``jax.shard_map``
    node     the group of devices, usually one machine, that is one replica under `across_nodes`
    row      one example of a batch
    rate     in a compression transform, the compression ratio; dense means uncompressed
    frozen   of a parameter: not trained by the optimizer
    guard    a transform that replaces non-finite gradients with zeros
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
