"""Notices when a program's own replicas resume on a mesh of another shape.

Under ``shard_map``, a state has one leading axis for the replicas of all mesh axes. It fits any
mesh with as many devices, but the replicas then have other neighbors. Those that exchange only
gradients must have equal weights, and would stay apart for the rest of the run. A checkpoint
therefore records the sizes of those axes. A new state is often on no mesh yet, so they are compared
after a step.
"""

import logging
import math
from typing import Any

import jax
import jax.numpy as jnp

from .. import annotations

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
