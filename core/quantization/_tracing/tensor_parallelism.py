"""Quantizes a full weight exactly as its shards were quantized in training, one per device.

A model that is called within `jax.shard_map` or `jax.pmap` sees one shard of a weight, and
quantizes that shard. Whatever later uses the full weight, such as `pack_model`, must find the same
values:

    split along   [in, out] in two    the full weight is quantized as
    outputs       [in, out / 2]       [in, out], since each output has scales of its own
    inputs        [in / 2, out]       the stack [2, in / 2, out], whose products are summed

Each shard finds the factors of its inputs, and whether it is rotated, from its own weights. If
shards of the outputs disagree on these, they are packed as a stack too.

`whole` is the shape of the full, unsharded weight. `independent_parts` is the unit that a quantizer
treats independently of the others, such as "matrix", "channel" or "group".
"""

import dataclasses
import itertools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ...guards import user_warnings
from ...kernels.matmul.smoothing import factors_of
from ..formats._stepped import Stepped
from .constants import is_at_hand
from .layouts import Axes, Layout
from .rotation import MIN_WIDE_OUTPUTS
from .trainable import Recipe

Shape = tuple[int, ...]


class Shard(NamedTuple):
    """A weight as one device saw it, which may be a part of a larger one."""

    shape: Shape
    decision: Recipe | str  # how it is quantized, or why it is not
    mesh_sizes: Shape  # of the axes over which the call was mapped

    def is_part_of(self, whole: Shape) -> bool:
        """Whether sharding over some of the mesh axes could split the shape `whole` into this.

        On a mesh of sizes (2, 4), a shard [8, 16] may be part of [8, 64] or [16, 64], not [8, 48].
        """
        if len(whole) != len(self.shape) or whole == self.shape or 0 in self.shape:
            return False
        if any(size % part for size, part in zip(whole, self.shape, strict=True)):
            return False
        return math.prod(whole) in self._list_whole_sizes()

    def is_other_split(self, other: "Shard") -> bool:
        """Tells whether both may be different parts of one weight, as on meshes of two sizes."""
        if len(other.shape) != len(self.shape) or other.shape == self.shape:
            return False
        return not self._list_whole_sizes().isdisjoint(other._list_whole_sizes())

    def rounds_like(self, other: "Shard") -> bool:
        """Whether another sharding of the same weight gives the same quantized values.

        That holds if both stay in float, or if neither splits the inputs differently and no scale
        is shared between outputs.
        """
        if isinstance(self.decision, str) or isinstance(other.decision, str):
            return isinstance(self.decision, str) and isinstance(other.decision, str)
        has_own_scales = self.decision.quantizer.independent_parts in ("channel", "group")
        inputs = {recipe.layout.matrices[-2] for recipe in (self.decision, other.decision)}
        return has_own_scales and len(inputs) == 1

    def _list_whole_sizes(self) -> set[int]:
        """Returns the numbers of elements that the full weight may have, given this shard."""
        # Each mesh axis splits the weight or replicates it: sizes (2, 4) give 1, 2, 4 or 8 shards.
        factors_by_mesh_axis = [(1, size) for size in self.mesh_sizes]
        shard_counts = map(math.prod, itertools.product(*factors_by_mesh_axis))
        return {math.prod(self.shape) * count for count in shard_counts}

    def join(self, whole: Shape, *, stacks_outputs: bool = False) -> Recipe | str | None:
        """Returns how to quantize the full weight, of shape `whole`, exactly as its shards were.

        That is the shard's recipe with a larger layout, or its reason to stay in float. None means
        that no layout gives the same quantized values. With `stacks_outputs`, shards of the outputs
        stay matrices of their own.
        """
        if isinstance(self.decision, str):
            return self.decision
        # Grow the shard's layout to the full shape, one sharded axis at a time.
        recipe, shape = self.decision, [*self.shape]
        for axis, size in enumerate(whole):
            if size == shape[axis]:
                continue
            num_shards = size // shape[axis]
            layout = _widen(recipe, shape, axis, num_shards, stacks_outputs)
            if layout is None:
                return None
            recipe = dataclasses.replace(recipe, layout=layout)
            shape[axis] = size
        return recipe

    def join_exactly(self, weight: jax.Array, name: str) -> Recipe | None:
        """Returns a recipe that stacks the shards of a weight, if `join` would change their values.

        Returns None if it would not, or if the weight is traced.
        """
        joined = self.join(weight.shape)
        if not isinstance(joined, Recipe) or not isinstance(joined.quantizer, Stepped):
            return None
        stacked = self.join(weight.shape, stacks_outputs=True)
        if not isinstance(stacked, Recipe) or stacked == joined:
            return None
        if _list_factors(joined, weight) == _list_factors(stacked, weight):
            return None
        if not stacked.convolution:
            return stacked
        user_warnings.warn(
            f"The shards of {name} rescaled or rotated their inputs differently, but a packed "
            "convolution has one rule for all outputs, so its quantization error differs from that "
            "in training. Apply `quantize` to the function that contains the `shard_map`."
        )
        return None


def _list_factors(recipe: Recipe, weight: jax.Array) -> set[bytes] | None:
    """Returns the distinct smoothing vectors of a weight's matrices; None if it is traced.

    They also differ between a rotated matrix and an unrotated one.
    """
    smoothing = recipe.round(weight, {}, for_products=False).smoothing
    assert smoothing is not None
    if not is_at_hand(factors := factors_of(smoothing)):
        return None
    return {vector.tobytes() for vector in np.asarray(factors).reshape(-1, factors.shape[-1])}


def _widen(
    recipe: Recipe, shape: list[int], axis: int, shards: int, stacks_outputs: bool
) -> Layout | None:
    """Returns the layout of `shards` shards of shape `shape`, concatenated along `axis`.

    An axis whose slices are quantized independently just grows: with a scale for each output, four
    shards [8, 16] along axis 1 give one matrix [8, 64]. Otherwise each shard stays a matrix of its
    own: along axis 0, the inputs, they give the stack [4, 8, 16]. Returns None if neither
    reproduces the quantized values that `recipe` gave the shards.
    """
    layout, parts = recipe.layout, recipe.quantizer.independent_parts
    if parts not in ("matrix", "channel", "group"):  # a scale may span several shards
        return None
    # The layout may split the parameter's axes further. `axis` begins at the layout's axis that has
    # the same product of sizes before it.
    outer_size = math.prod(shape[:axis])
    layout_outer_sizes = [math.prod(layout.shape[:n]) for n in range(len(layout.shape) + 1)]
    if outer_size not in layout_outer_sizes:
        return None
    layout_axis = layout_outer_sizes.index(outer_size)
    before, after = layout.shape[:layout_axis], layout.shape[layout_axis:]

    outputs_share_scales = stacks_outputs or parts == "matrix" or _may_rescale_differently(recipe)
    independent_axes = layout.axes.stack
    if not outputs_share_scales:
        independent_axes += layout.axes.outputs
    # If a shard has a single slice, such as one head, its matmuls do not show whether the axis is
    # an input or an output. It then cannot be taken as independent.
    if shape[axis] > 1 and layout_axis in independent_axes:
        return Layout((*before, shards * after[0], *after[1:]), layout.axes)

    # The shards form a new stack axis. Learned clips, one set per shard, line up with its matrices
    # only if it is the first and only stack axis.
    clips_line_up = layout_axis == 0 and not layout.axes.stack
    if (recipe.convolution and not stacks_outputs) or (_learns_clips(recipe) and not clips_line_up):
        return None

    def renumber(axes: tuple[int, ...]) -> tuple[int, ...]:
        """Makes room for the new axis at `layout_axis`."""
        return tuple(n + 1 if n >= layout_axis else n for n in axes)

    stack, inputs, outputs = map(renumber, layout.axes)
    return Layout((*before, shards, *after), Axes((*stack, layout_axis), inputs, outputs))


def _may_rescale_differently(recipe: Recipe) -> bool:
    """Whether shards of a weight's outputs may have rescaled their inputs by different factors.

    Balancing rescales an input whose weights are all tiny. In a shard with very few outputs, that
    can happen by chance, so the shards cannot be quantized as one matrix.
    """
    is_narrow = recipe.layout.matrices[-1] < MIN_WIDE_OUTPUTS
    return is_narrow and recipe.balances_inputs and recipe.edition.balances_all_inputs


def _learns_clips(recipe: Recipe) -> bool:
    """Whether a recipe's weight quantizer has learned parameters, such as clipping thresholds."""
    if recipe.quantizer.chooses_weights:
        return False
    size = max(recipe.quantizer.blocks.size, 1)  # of a matrix that has whole groups
    matrix = jax.ShapeDtypeStruct((size, size), jnp.float32)
    return bool(jax.eval_shape(recipe.quantizer.init, matrix))
