"""Muon for the hidden matrices of a model and AdamW for its other arrays, at one learning rate.

Muon moves a matrix along its momentum with all singular values set near 1. The arithmetic is that
of ``optax.contrib``; this file chooses the matrices, and gives Muon the arguments of AdamW.

References:
    K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024.
    J. Liu et al., "Muon is Scalable for LLM Training", 2025, arXiv:2502.16982 (a step's length).
"""

import functools
import math
import re
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from optax.contrib import MuonDimensionNumbers

from .. import trees
from ..gossip import in_place, surroundings
from ..wire import notes

# From the name and the shape of an array to the axes of its matrix, or to None for AdamW.
MatrixAxes = Callable[[str, tuple[int, ...]], MuonDimensionNumbers | None]

_RMS = 0.2  # of a step at a learning rate of 1: about AdamW's, so that its learning rate serves
_NARROWEST = 8  # with fewer rows or columns, an array is a few vectors, as a classifier's is
# Elements of a layer from which stacked ones take turns. Its products then last far longer than it
# takes to start them, and all layers at once would need several copies of the array.
_LARGE_LAYER = 2**20
# Tables, output layers, and vectors that only look like matrices, as those of stacked layers do.
_NOT_HIDDEN = re.compile(
    r"embed|position|logits|norm(\Wweight)?(/value)?$"
    r"|\b(wte|wpe|head|lm_head|classifier|bias|scale)\b"
)


def hidden_matrix_axes(name: str, shape: tuple[int, ...]) -> MuonDimensionNumbers | None:
    """Reads an array as the matrix that is closest to a square, unless its name rules Muon out.

    Example:
        >>> from gossamer.core.gradient_compression.muon import hidden_matrix_axes
        >>> hidden_matrix_axes("block_0/query/kernel", (512, 8, 64))
        MuonDimensionNumbers(reduction_axis=(0,), output_axis=(1, 2))
        >>> hidden_matrix_axes("embed/embedding", (32_000, 512)) is None
        True
    """

    def shorter_side(split: int) -> int:
        return min(math.prod(shape[:split]), math.prod(shape[split:]))

    axes = tuple(range(len(shape)))
    split = max(axes, key=shorter_side, default=0)
    if shorter_side(split) < _NARROWEST or _NOT_HIDDEN.search(name.lower()):
        return None
    return MuonDimensionNumbers(axes[:split], axes[split:])


def is_narrow(shape: tuple[int, ...], axes: MuonDimensionNumbers) -> bool:
    """Tells whether an array's matrices are only a few vectors each."""
    return min(_count_sides(shape, axes)) < _NARROWEST


def _count_sides(shape: tuple[int, ...], axes: MuonDimensionNumbers) -> list[int]:
    """Counts the rows and the columns of an array's matrices."""
    return [math.prod(shape[axis] for axis in jax.tree.leaves(side)) for side in axes]


def scale_by_muon_or_adam(
    adam: optax.GradientTransformation,
    *,
    momentum: float,
    scale: float,
    mu_dtype: Any,
    matrix_axes: MatrixAxes,
) -> optax.GradientTransformationExtraArgs:
    """Gives matrices `scale` times Muon's direction, and other arrays `adam`'s."""

    def axes_of(path: Any, array: Any) -> Any:
        axes = matrix_axes(trees.join(path), jnp.shape(array))
        if not isinstance(axes, MuonDimensionNumbers | None):
            raise TypeError(
                "`matrix_axes` must return optax.contrib.MuonDimensionNumbers, or None for AdamW, "
                f"got {axes!r} for {trees.join(path)}."
            )
        return axes

    def label(path: Any, array: Any) -> str:
        return "adam" if axes_of(path, array) is None else "muon"

    def rescale(path: Any, direction: jax.Array) -> jax.Array:
        # An orthonormal matrix has an RMS of 1 / sqrt(its longer side).
        longer = max(_count_sides(direction.shape, axes_of(path, direction)))
        return scale * _RMS * math.sqrt(longer) * direction

    muon = optax.chain(
        _scale_by_muon(axes_of, momentum, mu_dtype),
        optax.stateless(lambda directions, _: jax.tree.map_with_path(rescale, directions)),
    )
    both = optax.partition(
        {"muon": muon, "adam": adam}, lambda tree: jax.tree.map_with_path(label, tree)
    )

    def update(updates: Any, state: Any, params: Any = None, **extra_args: Any) -> Any:
        if surroundings.are_nodes():
            notes.note(*_describe(updates, axes_of))
        return both.update(updates, state, params, **extra_args)

    return optax.GradientTransformationExtraArgs(both.init, update)


def _describe(tree: Any, axes_of: Callable[[Any, Any], Any]) -> list[notes.Fact]:
    """Returns the lines of a report that tell what each array gets."""
    names: dict[str, dict[str, None]] = {}  # by what they get, in their order
    for path, array in jax.tree.leaves_with_path(tree):
        rule = "AdamW takes"
        if (axes := axes_of(path, array)) is not None:
            rows, columns = _count_sides(array.shape, axes)
            number = array.size // (rows * columns)
            rule = f"Muon takes matrices of {rows} x {columns}, {number} in each of"
        # Numbered layers share a name, or a deep model would fill a screen.
        name = re.sub(r"\d+(?=/(?!value$))", "*", trees.join(path)).removesuffix("/value")
        names.setdefault(rule, {})[name or "the array"] = None
    return [notes.Difference(f"{rule} {', '.join(each)}") for rule, each in names.items()]


def _scale_by_muon(
    axes_of: Callable[[Any, Any], MuonDimensionNumbers], momentum: float, mu_dtype: Any
) -> optax.GradientTransformationExtraArgs:
    """Builds ``optax.contrib.scale_by_muon``, which goes through large stacks layer by layer."""
    build = functools.partial(optax.contrib.scale_by_muon, beta=momentum, mu_dtype=mu_dtype)

    @functools.partial(jax.jit, static_argnames=("axes", "layer_axis"))  # traced once for a shape
    def of_array(
        gradient: jax.Array, state: Any, axes: MuonDimensionNumbers, layer_axis: int | None
    ) -> tuple[jax.Array, jax.Array]:
        def at_once(gradient: jax.Array, mu: jax.Array) -> Any:
            muon = build(weight_dimension_numbers=axes)
            direction, new_state = muon.update(gradient, state._replace(mu=mu))
            return direction, new_state.mu  # pyright: ignore[reportAttributeAccessIssue]

        if layer_axis is None:
            return at_once(gradient, state.mu)
        wide = gradient.astype(jnp.result_type(gradient, state.mu))  # as the direction is
        return in_place.by_slices(at_once, (wide, state.mu), layer_axis)

    def update(
        updates: Any, state: Any, params: Any = None, *, known_specs: Any = None, **extra_args: Any
    ) -> tuple[Any, Any]:
        del params, extra_args
        gradients, structure = jax.tree.flatten_with_path(updates)
        directions, momenta = [], []
        for (path, gradient), mu in zip(gradients, jax.tree.leaves(state.mu), strict=True):
            axes = MuonDimensionNumbers(*(tuple(jax.tree.leaves(x)) for x in axes_of(path, mu)))
            layer_axis = None
            if known_specs is not None and trees.join(path) in known_specs:
                layer_axis = _find_layer_axis(mu.shape, axes, known_specs[trees.join(path)])
            direction, mu = of_array(gradient, state._replace(mu=mu), axes, layer_axis)
            directions.append(direction)
            momenta.append(mu)
        mu = jax.tree.structure(state.mu).unflatten(momenta)
        count = optax.safe_increment(state.count)
        return structure.unflatten(directions), state._replace(count=count, mu=mu)

    return optax.GradientTransformationExtraArgs(build().init, update)


def _find_layer_axis(shape: tuple[int, ...], axes: Any, spec: jax.P | None) -> int | None:
    """Finds the axis along which large matrices are stacked most, of those that are not sharded."""
    taken = {axis % len(shape) for axis in jax.tree.leaves(axes)}
    taken |= {axis for axis, name in enumerate(spec or ()) if name}
    free = [axis for axis, length in enumerate(shape) if axis not in taken and length > 1]
    axis = max(free, key=shape.__getitem__, default=None)
    return None if axis is None or math.prod(shape) < shape[axis] * _LARGE_LAYER else axis
