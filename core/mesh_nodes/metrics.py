"""Joins the nodes' results into what one step on the whole batch would have returned.

    a row for each example      concatenated; nothing is sent
    totals                      summed
    other floats                averaged

A running total enters the step on the first node, and as zero on the others.
"""

import warnings
from collections.abc import Collection

import jax
import jax.numpy as jnp

from .. import annotations
from ..wire import notes, volume
from . import paths
from .mapping import Nodes
from .paths import Path

# The statistics of batch normalization are a five-hundredth of ResNet-50. What is as large as a
# tenth of the optimizer's state is gradients or weights, and undoes the compression.
_SUSPICIOUS_SHARE = 0.1
_NEGLIGIBLE_BYTES = 2**12  # a few packets, whatever the state


def find_totals(candidates: Collection[Path], summed: Collection[str]) -> set[Path]:
    """Returns the sums over examples: what the user has named, and the parts of metrics.

    The metrics of nnx and of clu keep a mean as a `total` and a `count`.
    """

    def is_total(path: Path) -> bool:
        pair = (*path[:-1], "total"), (*path[:-1], "count")
        is_metric = path in pair and all(member in candidates for member in pair)
        return is_metric or any(key in summed for key in path)

    return set(filter(is_total, candidates))


def on_first_node(total: jax.Array, nodes: Nodes) -> jax.Array:
    """Returns a running total as [nodes, ...], with zeros on all nodes but the first."""
    copies = nodes.repeat(total)
    is_first = (jnp.arange(nodes.number) == 0).reshape(-1, *[1] * total.ndim)
    # The sum over the nodes then has it once, whether or not the step adds to it.
    return copies * is_first


def join_rows(of_nodes: jax.Array, whole_shape: tuple[int, ...], path: Path) -> jax.Array:
    """Concatenates results [nodes, ...] along the dimension that grows with the batch."""
    num_nodes, *shape = of_nodes.shape
    grown = [i for i, length in enumerate(shape) if whole_shape[i] != length]
    if len(grown) != 1 or whole_shape[grown[0]] != num_nodes * shape[grown[0]]:
        raise ValueError(
            f"{paths.show(path)} of the step must have one row for each example, or a shape that "
            f"does not depend on the batch; got {tuple(shape)} on a node, and {whole_shape} for "
            "the whole batch. Compute it outside the step."
        )
    (dimension,) = grown
    side_by_side = jnp.moveaxis(of_nodes, 0, dimension)  # [..., nodes, rows of a node, ...]
    sharding = jax.typeof(of_nodes).sharding
    if not sharding.mesh.explicit_axes:
        return side_by_side.reshape(whole_shape)
    # The joined dimension is sharded over the nodes first, so that all rows stay where they are.
    axis_name, *spec = sharding.spec
    spec[dimension] = (axis_name, *annotations.as_axes(spec[dimension]))
    joined = sharding.update(spec=jax.P(*spec))
    return jax.lax.reshape(side_by_side, whole_shape, out_sharding=joined)


def reduce(of_nodes: dict[Path, jax.Array], totals: set[Path]) -> dict[Path, jax.Array]:
    """Returns the sum of each total [nodes, ...], and the mean of each other array.

    Raises:
        ValueError: for an array that has no mean, and is no total.
    """

    def term(path: Path, array: jax.Array) -> jax.Array:
        if not jnp.issubdtype(array.dtype, jnp.inexact):
            if path not in totals:
                raise ValueError(
                    f"{paths.show(path)} of the step differs between the nodes, and {array.dtype} "
                    f'has no mean; if it counts something, pass `summed="{path[-1]}"`, together '
                    "with the totals that you divide by it. Else return it as a float."
                )
            return array.astype(jnp.int32) if array.dtype == bool else array
        wide = array.astype(jnp.promote_types(array.dtype, jnp.float32))
        return wide if path in totals else wide / len(array)

    terms = {path: term(path, array) for path, array in of_nodes.items()}
    sums = {path: jnp.sum(x, axis=0, dtype=x.dtype) for path, x in terms.items() if x.ndim > 1}
    # Each message waits for a round trip, so the scalars of one type travel together.
    scalars = {path: x for path, x in terms.items() if x.ndim == 1}
    for dtype in dict.fromkeys(x.dtype for x in scalars.values()):
        alike = {path: x for path, x in scalars.items() if x.dtype == dtype}
        packed = jnp.sum(jnp.stack(list(alike.values()), axis=1), axis=0, dtype=dtype)  # [scalars]
        sums |= zip(alike, packed, strict=True)
    return {
        path: total if of_nodes[path].dtype == bool else total.astype(of_nodes[path].dtype)
        for path, total in sums.items()
    }


def report_large(of_nodes: dict[Path, jax.Array], state_bytes: int) -> None:
    """Notes the arrays among results [nodes, ...], and warns if they undo the compression.

    Args:
        of_nodes: what `reduce` gets.
        state_bytes: the size of the optimizer's state on one node.
    """
    arrays = {path: array for path, array in of_nodes.items() if array.ndim > 1}
    sizes = {
        path: array.size // len(array) * array.dtype.itemsize for path, array in arrays.items()
    }
    for path, size in sizes.items():
        sent = volume.all_reduce_bytes(size, len(arrays[path]))
        notes.note(notes.Miss(paths.show(path), sent, "differs between nodes, and is averaged"))
    if sum(sizes.values()) > max(_SUSPICIOUS_SHARE * state_bytes, _NEGLIGIBLE_BYTES):
        warnings.warn(
            f"the step returns {sum(sizes.values()):,} bytes that differ between nodes, such as "
            f"{paths.show(max(sizes, key=sizes.__getitem__))}, and their mean is sent uncompressed "
            "in every step; return only the small metrics that you log.",
            stacklevel=2,
        )
