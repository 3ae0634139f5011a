"""Quantizes a full weight exactly as its shards were quantized in training, one per device.

A model that is called within `jax.shard_map` or `jax.pmap` sees one shard of a weight, and
quantizes that shard. Whatever later uses the full weight, such as `pack_model`, must find the same
values:

    split along   [in, out] in two    the full weight is quantized as
    outputs       [in, out / 2]       [in, out], since each output has scales of its own
    inputs        [in / 2, out]       the stack [2, in / 2, out], whose products are summed

Terms:

    recipe   how one weight is quantized: its quantizer, its layout and its input quantizer
    layout   the arrangement of a parameter as a stack of matrices; `Layout.matrices` is their shape
             ``[..., in, out]``
    clips    clipping thresholds, which calibration sets and training may learn
    balance  to rescale, before the rotation, the inputs whose weights are tiny
    edition  the quantization rules of one release, which models trained under it keep
    chooses  `chooses_weights` marks a quantizer that skips all but large matrices and embedding
             tables, and learns no clipping thresholds
    whole    the shape of the full, unsharded weight
    parts    `independent_parts`, the unit that a quantizer treats independently of the others, such
             as "matrix", "channel" or "group"
"""

import dataclasses
import itertools
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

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
        """Whether sharding over some of the mesh axes could split the shape `whole` into this."""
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
        """Returns the possible sizes of the full weight, one for each subset of the mesh axes."""
        choices = itertools.product(*((1, size) for size in self.mesh_sizes))
        return {math.prod(self.shape) * math.prod(sizes) for sizes in choices}

    def join(self, whole: Shape) -> Recipe | str | None:
        """Returns the decision that quantizes the full weight exactly as its shards, or None."""
        if isinstance(self.decision, str):
            return self.decision
        # Grow the shard's layout to the full shape, one sharded axis at a time.
        recipe, shape = self.decision, [*self.shape]
        for axis, size in enumerate(whole):
            if size == shape[axis]:
                continue
            if (layout := _widen(recipe, shape, axis, size // shape[axis])) is None:
                return None
            recipe, shape[axis] = dataclasses.replace(recipe, layout=layout), size
        return recipe


def find_mesh_sizes() -> Shape:
    """Returns the sizes of the axes of the `jax.shard_map` or `jax.pmap` around this call."""
    mesh = jax.sharding.get_abstract_mesh()
    return tuple(mesh.shape[name] for name in mesh.manual_axes)


def _widen(recipe: Recipe, shape: list[int], axis: int, shards: int) -> Layout | None:
    """Returns the layout of `shards` shards of shape `shape`, concatenated along `axis`.

    An axis whose slices are quantized independently just grows. Otherwise the shards form a new
    stack axis. Returns None if neither reproduces the shards' quantized values.
    """
    layout, parts = recipe.layout, recipe.quantizer.independent_parts
    # The layout splits the parameter's axes further; `layout_axis` is where this one begins.
    starts = [math.prod(layout.shape[:layout_axis]) for layout_axis in range(len(layout.shape) + 1)]
    if math.prod(shape[:axis]) not in starts or parts not in ("matrix", "channel", "group"):
        return None
    layout_axis = starts.index(math.prod(shape[:axis]))
    before, after = layout.shape[:layout_axis], layout.shape[layout_axis:]

    # An axis of which a device has one element, such as one head, shows no role (stack, input or
    # output) in its matmuls.
    shares_scales = parts == "matrix" or _may_rescale_differently(recipe)
    independent_axes = (*layout.axes.stack, *(() if shares_scales else layout.axes.outputs))
    if shape[axis] > 1 and layout_axis in independent_axes:
        return Layout((*before, shards * after[0], *after[1:]), layout.axes)

    # Each shard stays a matrix of its own. Learned clips fit these only if they come in order.
    is_in_order = layout_axis == 0 and not layout.axes.stack
    if recipe.convolution or (_learns_clips(recipe) and not is_in_order):
        return None
    # The new axis at `layout_axis` shifts the later ones by one.
    stack, inputs, outputs = (tuple(n + (n >= layout_axis) for n in role) for role in layout.axes)
    return Layout((*before, shards, *after), Axes((*stack, layout_axis), inputs, outputs))


def _may_rescale_differently(recipe: Recipe) -> bool:
    """Tells whether a shard has so few outputs that it may rescale its inputs unlike the others."""
    is_narrow = recipe.layout.matrices[-1] < MIN_WIDE_OUTPUTS
    return is_narrow and recipe.balances_inputs and recipe.edition.balances_all_inputs


def _learns_clips(recipe: Recipe) -> bool:
    """Whether a recipe's weight quantizer has learned parameters, such as clipping thresholds."""
    if recipe.quantizer.chooses_weights:
        return False
    size = max(recipe.quantizer.blocks.size, 1)  # of a matrix that has whole groups
    matrix = jax.ShapeDtypeStruct((size, size), jnp.float32)
    return bool(jax.eval_shape(recipe.quantizer.init, matrix))
