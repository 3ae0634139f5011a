"""Orthogonalizes sharded weights by giving each device of a node whole matrices.

On a sharded matrix, each of Muon's matmuls needs a collective. Here the n devices that share
matrices work in rounds: one all-to-all turns their shards of n matrices into one whole matrix for
each, and a second one returns the results. Unstacked layers of one shape are stacked for that.
Matrices that are whole already, as experts may be, do not move.
"""

import functools
import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from optax.contrib import MuonDimensionNumbers

from ..jax_tools.annotations import as_axes
from ..replicas import in_place, shards
from . import newton_schulz
from .newton_schulz import Arithmetic

# Elements that a device works on in a round, at least. Their matmuls last far longer than it takes
# to launch them, while all layers at once would need several copies of the weights.
_ROUND_ELEMENTS = 2**20
# Elements of a matrix that any device can hold a few times over: 0.5 GB in float32.
_AFFORDABLE_ELEMENTS = 2**27


class _Layout(NamedTuple):
    """Where the matrices lie in an array; all fields but the last list its dimensions."""

    stack: tuple[int, ...]
    short_side: tuple[int, ...]
    long_side: tuple[int, ...]
    mesh_axes: tuple[tuple[str, ...], ...]  # over which each dimension is sharded

    @property
    def sides(self) -> tuple[int, ...]:
        return self.short_side + self.long_side

    @property
    def sharing_axes(self) -> tuple[str, ...]:
        """The mesh axes along which devices hold parts of the same matrix."""
        return tuple(axis for dimension in self.sides for axis in self.mesh_axes[dimension])

    def as_stacked(self) -> "_Layout":
        """Returns the layout of the result of `_to_stack`."""
        sides, split = tuple(range(1, 1 + len(self.sides))), len(self.short_side)
        mesh_axes = (), *(self.mesh_axes[dimension] for dimension in self.sides)
        return _Layout((0,), sides[:split], sides[split:], mesh_axes)


def orthogonalize(
    arrays: Sequence[jax.Array],
    matrix_axes: Sequence[MuonDimensionNumbers],
    specs: Sequence[jax.P | None],
    *,
    fast: bool,
) -> list[jax.Array]:
    """Orthogonalizes all matrices of some arrays.

    Args:
        arrays: the arrays of one node.
        matrix_axes: the rows and columns of each array's matrices; other dimensions stack them.
        specs: the sharding of each array inside the node. None, for an unknown one, leaves the
            array to the compiler.
        fast: whether to use the platform's fastest arithmetic instead of that of optax.
    """
    layouts = list(map(_find_layout, arrays, matrix_axes, specs))
    # A matrix stays sharded if it would outweigh half of all that a device holds.
    held = sum(math.prod(_shard_shape(*pair)) for pair in zip(arrays, layouts, strict=True))
    largest = max(_AFFORDABLE_ELEMENTS, held // 2)

    results: dict[int, jax.Array] = {}
    groups: dict[Any, list[int]] = defaultdict(list)
    for i, (array, layout) in enumerate(zip(arrays, layouts, strict=True)):
        num_matrices = _count(_shard_shape(array, layout), layout.stack)
        if specs[i] is None or _count(array.shape, layout.sides) > largest:
            (results[i],) = _run(_all_at_once, [array], (layout,), fast)
        elif num_matrices >= max(2, _count_devices(layout.sharing_axes)):
            groups[i].append(i)  # It fills rounds by itself, and needs no copy.
        else:
            sides = tuple(array.shape[dimension] for dimension in layout.sides)
            groups[sides, layout.as_stacked(), array.dtype].append(i)

    for members in groups.values():
        group = [arrays[i] for i in members], tuple(layouts[i] for i in members)
        results.update(zip(members, _run(_on_devices, *group, fast), strict=True))
    return [results[i] for i in range(len(arrays))]


def _find_layout(array: jax.Array, axes: MuonDimensionNumbers, spec: jax.P | None) -> _Layout:
    rows, columns = (tuple(x % array.ndim for x in jax.tree.leaves(side)) for side in axes)
    if set(rows) & set(columns):
        raise ValueError(
            f"`matrix_axes` must return different axes for rows and columns, got {axes} for an "
            f"array of shape {array.shape}."
        )
    short_side, long_side = sorted([rows, columns], key=functools.partial(_count, array.shape))
    stack = tuple(x for x in range(array.ndim) if x not in rows + columns)
    entries = [*(spec or ()), *[None] * array.ndim][: array.ndim]
    return _Layout(stack, short_side, long_side, tuple(map(as_axes, entries)))


@functools.partial(jax.jit, static_argnames=("method", "layouts", "fast"))  # traced once a shape
def _run(method: Any, arrays: list[jax.Array], layouts: tuple[_Layout, ...], fast: bool) -> Any:
    """Calls ``method(arrays, layouts, arithmetic)`` with the arithmetic of the platform."""
    dtype = arrays[0].dtype

    def with_arithmetic(arithmetic: Arithmetic, arrays: list[jax.Array]) -> list[jax.Array]:
        narrow = [x.astype(arithmetic.message_dtype or dtype) for x in arrays]
        return [x.astype(dtype) for x in method(narrow, layouts, arithmetic)]

    if not fast or jnp.promote_types(dtype, jnp.float32) != jnp.float32:  # double or complex
        return with_arithmetic(newton_schulz.AS_IN_OPTAX, arrays)
    branches = {
        platform: functools.partial(with_arithmetic, arithmetic)
        for platform, arithmetic in newton_schulz.FASTEST.items()
    }
    return jax.lax.platform_dependent(arrays, **branches)


def _all_at_once(
    arrays: list[jax.Array], layouts: tuple[_Layout, ...], arithmetic: Arithmetic
) -> list[jax.Array]:
    """Orthogonalizes all matrices of one array, and leaves any communication to the compiler.

    `orthogonalize` uses this fallback if the array's sharding is unknown, or if a matrix is too
    large to gather on one device. `arrays`, `layouts` and the result have exactly one element,
    since `_run` calls this function and `_on_devices` with the same signature. A layout tells which
    dimensions index the matrices and which form them; `arithmetic` sets the precision of the
    Newton-Schulz iteration.
    """
    (array,), (layout,) = arrays, layouts
    result = _orthogonalize_stack(_to_stack(array, layout), layout, arithmetic)
    return [_from_stack(result, array.shape, layout)]


def _on_devices(
    arrays: list[jax.Array], layouts: tuple[_Layout, ...], arithmetic: Arithmetic
) -> list[jax.Array]:
    """Orthogonalizes arrays whose matrices have one shape and sharding."""

    def on_device(parts: list[jax.Array]) -> list[jax.Array]:
        if len(parts) == 1:
            return [_in_rounds(parts[0], layouts[0], arithmetic)]
        stacks = list(map(_to_stack, parts, layouts))
        joined = _in_rounds(jnp.concatenate(stacks), layouts[0].as_stacked(), arithmetic)
        stacks = jax.lax.split(joined, [len(stack) for stack in stacks])
        return list(map(_from_stack, stacks, [part.shape for part in parts], layouts))

    specs = [jax.P(*(axes or None for axes in layout.mesh_axes)) for layout in layouts]
    if not any(map(any, specs)):
        return on_device(arrays)
    return shards.on_shards(on_device, (specs,), specs)(arrays)


def _in_rounds(shard: jax.Array, layout: _Layout, arithmetic: Arithmetic) -> jax.Array:
    """Goes through a device's part of an array in place, a few layers at a time."""
    one_round = functools.partial(_one_round, layout=layout, arithmetic=arithmetic)
    if not layout.stack:
        return one_round(shard)
    axis = max(layout.stack, key=shard.shape.__getitem__)
    num_layers, num_devices = shard.shape[axis], _count_devices(layout.sharing_axes)
    matrices_per_layer = _count(shard.shape, layout.stack) // num_layers
    # The fewest layers whose matrices the devices divide evenly, and then enough for a round.
    length = num_devices // math.gcd(num_devices, matrices_per_layer)
    length *= math.ceil(_ROUND_ELEMENTS / (length * shard.size / num_layers))
    return in_place.by_slices(one_round, shard, axis, length)


def _one_round(shard: jax.Array, layout: _Layout, arithmetic: Arithmetic) -> jax.Array:
    stack, axes = _to_stack(shard, layout), layout.sharing_axes
    if not axes:
        return _from_stack(_orthogonalize_stack(stack, layout, arithmetic), shard.shape, layout)

    # A device for which no matrix is left gets zeros.
    num_matrices, *part_shape = stack.shape
    num_devices = _count_devices(axes)
    padded = jnp.pad(stack, [(0, -num_matrices % num_devices), *[(0, 0)] * len(part_shape)])
    parts = jax.lax.all_to_all(padded.reshape(num_devices, -1, *part_shape), axes, 0, 0)

    # The senders form a grid with one length for each dimension of the matrices. Each goes in
    # front of its dimension: [own matrices, senders, part, senders, part, ...].
    grid = [_count_devices(layout.mesh_axes[dimension]) for dimension in layout.sides]
    rank = len(grid)
    order = [rank, *(position for i in range(rank) for position in (i, rank + 1 + i))]
    tiles = parts.reshape(*grid, -1, *part_shape).transpose(order)
    whole = tiles.reshape(len(tiles), *np.multiply(grid, part_shape))

    tiles = _orthogonalize_stack(whole, layout, arithmetic).reshape(tiles.shape)
    parts = tiles.transpose(*np.argsort(order)).reshape(parts.shape)
    padded = jax.lax.all_to_all(parts, axes, 0, 0).reshape(padded.shape)
    return _from_stack(padded[:num_matrices], shard.shape, layout)


def _orthogonalize_stack(stack: jax.Array, layout: _Layout, arithmetic: Arithmetic) -> jax.Array:
    """Orthogonalizes whole matrices [matrices, *short side, *long side]."""
    matrices = stack.reshape(len(stack), _count(stack.shape, layout.as_stacked().short_side), -1)
    of_matrix = functools.partial(newton_schulz.orthogonalize, arithmetic=arithmetic)
    return jax.vmap(of_matrix)(matrices).reshape(stack.shape)


def _to_stack(array: jax.Array, layout: _Layout) -> jax.Array:
    """Returns an array as [matrices, *short side, *long side]."""
    ordered = array.transpose(layout.stack + layout.sides)
    return ordered.reshape(-1, *ordered.shape[len(layout.stack) :])


def _from_stack(stack: jax.Array, shape: tuple[int, ...], layout: _Layout) -> jax.Array:
    """Undoes `_to_stack`."""
    order = layout.stack + layout.sides
    return stack.reshape([shape[dimension] for dimension in order]).transpose(*np.argsort(order))


def _shard_shape(array: jax.Array, layout: _Layout) -> list[int]:
    pairs = zip(array.shape, layout.mesh_axes, strict=True)
    return [-(-length // _count_devices(axes)) for length, axes in pairs]


def _count(shape: Sequence[int], dimensions: tuple[int, ...]) -> int:
    return math.prod(shape[dimension] for dimension in dimensions)


def _count_devices(axes: tuple[str, ...]) -> int:
    return math.prod(jax.sharding.get_abstract_mesh().shape[axis] for axis in axes)
