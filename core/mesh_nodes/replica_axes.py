"""Detects when replicas in a user's ``shard_map`` resume on a mesh of a different shape.

In ``shard_map``-style training, the state has one leading axis that covers the replicas of all mesh
axes. This state fits any mesh with the same number of devices, but on a mesh of a different shape
the replicas have different neighbors. Replicas that exchange only gradients must start with equal
parameters. If they are regrouped, their parameters stay different for the rest of the run.

A checkpoint therefore records the sizes of the replica axes. A freshly initialized state is often
not on a mesh yet, so the sizes are compared after a training step.
"""

import logging
import math
from typing import Any

import jax
import jax.numpy as jnp

from ..jax_tools import annotations

PATH = ("_gossamer_replica_axes",)  # of the sizes, among the host values of a checkpoint


def find_sizes(state: Any) -> list[int]:
    """Returns the sizes of the mesh axes over which a step counter has one entry for each replica.

    Axes of size 1 are left out. The list is empty if there is no such counter.
    """
    for leaf in jax.tree.leaves(state):
        is_counter = isinstance(leaf, jax.Array) and jnp.issubdtype(leaf.dtype, jnp.integer)
        if not is_counter or leaf.ndim != 1 or not isinstance(leaf.sharding, jax.NamedSharding):
            continue
        axes = [axis for entry in leaf.sharding.spec for axis in annotations.as_axes(entry)]
        sizes = [size for axis in axes if (size := leaf.sharding.mesh.shape[axis]) > 1]
        if sizes and math.prod(sizes) == len(leaf):
            return sizes
    return []


def report_change(saved: list[int], state: Any) -> None:
    """Logs if as many replicas as were saved now lie on axes of other sizes.

    It is no error, since replicas that all gossip with each other converge on any mesh.
    """
    sizes = find_sizes(state)
    if saved and sizes != saved and math.prod(sizes) == math.prod(saved):
        logging.getLogger("gossamer").warning(
            "gossamer: the checkpoint's replicas were on a mesh of shape %s, and are now on one of "
            "shape %s. Replicas that exchange only gradients, as with `sparse_adamw`, will keep "
            "different weights. Resume on the saved shape, or start all replicas from "
            "`gossamer.replicate(gossamer.average(replicas), mesh.size)`.",
            tuple(saved),
            tuple(sizes),
        )
