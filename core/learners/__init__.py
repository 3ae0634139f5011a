"""Runs a per-replica function over named axes, under `vmap`, `shard_map` or `pmap`.

A learner is one data-parallel replica, and all n of them run the same program.  Outside, every
array of parameters, optimizer state and batch carries a leading axis of learners; inside, the
function sees its own slice and talks to the others through collectives over the axis name.  Three
engines run it:

    vmap        simulates n learners exactly on one device: the default for science and tests
    shard_map   puts learner i on device i, also across processes under ``jax.distributed``
    pmap        the same through the older interface
    auto        shard_map across the devices that exist, and vmap within each; see `device_layout`

By default learners get their own mesh.  A custom one, given as `mesh` or by ``jax.set_mesh``, may
have further axes: each learner's arrays are then sharded, by the compiler or the function itself.

The engines agree on gradients too.  Under ``jax.shard_map`` with its default type checks, the
gradient with respect to parameters that all devices share is silently their *sum*; here each
learner differentiates its own loss, under every engine, whatever the function closes over.

`engines` maps a function over the learners, `layout` chooses their devices, and `leading_axis` adds
their axis to arrays and removes it.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
