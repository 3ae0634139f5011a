"""Multi-node training with gradient compression or gossip, using ``jax.jit`` and shardings.

One axis of the device mesh, the inter-node axis, crosses the low-bandwidth links. The devices at
each index of that axis form a node, which acts as one data-parallel replica. Wrap both the
optimizer and the training step:

    optimizer = across_nodes(sparse_adamw(1e-3), mesh)
    step = jax.jit(per_node(step, mesh, batch="batch"))
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
