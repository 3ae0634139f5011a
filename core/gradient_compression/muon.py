"""Muon for the hidden matrices of a model and AdamW for its other arrays, at one learning rate.

Muon moves a matrix along its momentum with all singular values set near 1. The method and state are
those of ``optax.contrib``; this file chooses the matrices, and gives Muon the arguments of AdamW.

References:
    K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024.
    J. Liu et al., "Muon is Scalable for LLM Training", 2025, arXiv:2502.16982 (a step's length).
"""

import math
import re
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from optax.contrib import MuonDimensionNumbers

from ..jax_tools import trees
from ..replicas import surroundings
from ..wire import notes
from . import whole_matrices

# From the name and the shape of an array to the axes of its matrix, or to None for AdamW.
MatrixAxes = Callable[[str, tuple[int, ...]], MuonDimensionNumbers | None]

_RMS = 0.2  # of a step at a learning rate of 1: about AdamW's, so that its learning rate serves
_NARROWEST = 8  # with fewer rows or columns, an array is a few vectors, as a classifier's is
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
    return min(count_sides(shape, axes)) < _NARROWEST


def count_sides(shape: tuple[int, ...], axes: MuonDimensionNumbers) -> list[int]:
    """Counts the rows and the columns of an array's matrices."""
    return [math.prod(shape[axis] for axis in jax.tree.leaves(side)) for side in axes]


def scale_by_muon_or_adam(
    adam: optax.GradientTransformation,
    *,
    momentum: float,
    scale: float,
    mu_dtype: Any,
    matrix_axes: MatrixAxes,
    fast: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """Gives matrices `scale` times Muon's direction, and other arrays `adam`'s.

    With `fast`, Muon uses the platform's `newton_schulz.FASTEST` arithmetic.
    """

    def axes_of(path: Any, array: Any) -> Any:
        axes = matrix_axes(trees.join(path), jnp.shape(array))
        if not isinstance(axes, MuonDimensionNumbers | None):
            raise TypeError(
                "`matrix_axes` must return `optax.contrib.MuonDimensionNumbers` for a parameter "
                f"that uses Muon, or None for one that uses AdamW; got {axes!r} for "
                f"{trees.join(path)}."
            )
        return axes

    def label(path: Any, array: Any) -> str:
        return "adam" if axes_of(path, array) is None else "muon"

    def rescale(path: Any, direction: jax.Array) -> jax.Array:
        # An orthonormal matrix has an RMS of 1 / sqrt(its longer side).
        longer = max(count_sides(direction.shape, axes_of(path, direction)))
        return scale * _RMS * math.sqrt(longer) * direction

    muon = optax.chain(
        _scale_by_muon(axes_of, momentum, mu_dtype, fast),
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
            rows, columns = count_sides(array.shape, axes)
            number = array.size // (rows * columns)
            rule = f"Muon takes matrices of {rows} x {columns}, {number} in each of"
        # Numbered layers share a name, or a deep model would fill a screen.
        name = re.sub(r"\d+(?=/(?!value$))", "*", trees.join(path)).removesuffix("/value")
        names.setdefault(rule, {})[name or "the array"] = None
    return [notes.Difference(f"{rule} {', '.join(each)}") for rule, each in names.items()]


def _scale_by_muon(
    axes_of: Callable[[Any, Any], MuonDimensionNumbers], momentum: float, mu_dtype: Any, fast: bool
) -> optax.GradientTransformationExtraArgs:
    """Builds ``optax.contrib.scale_by_muon``, with the orthogonalization of `whole_matrices`."""

    def update(
        updates: Any, state: Any, params: Any = None, *, known_specs: Any = None, **extra_args: Any
    ) -> tuple[Any, Any]:
        del params, extra_args
        gradients, structure = jax.tree.flatten_with_path(updates)
        count = optax.safe_increment(state.count)
        momenta, directions, matrix_axes, specs = [], [], [], []
        for (path, gradient), mu in zip(gradients, jax.tree.leaves(state.mu), strict=True):
            mu, direction = with_momentum(gradient, mu, count)
            momenta.append(mu)
            directions.append(direction)
            matrix_axes.append(axes_of(path, gradient))
            is_known = trees.join(path) in (known_specs or {})
            specs.append((known_specs[trees.join(path)] or jax.P()) if is_known else None)
        directions = whole_matrices.orthogonalize(directions, matrix_axes, specs, fast=fast)
        mu = jax.tree.structure(state.mu).unflatten(momenta)
        return structure.unflatten(directions), state._replace(count=count, mu=mu)

    @jax.jit  # traced once for a shape
    def with_momentum(gradient: jax.Array, mu: Any, count: jax.Array) -> tuple[Any, Any]:
        """Returns the new momentum buffer, and Nesterov's direction with its bias corrected."""
        mu = optax.tree.update_moment(gradient, mu, momentum, 1)
        ahead = optax.tree.bias_correction(mu, momentum, optax.safe_increment(count))
        current = optax.tree.bias_correction(gradient, momentum, count)
        return optax.tree.cast(mu, mu_dtype), momentum * ahead + (1 - momentum) * current

    init = optax.contrib.scale_by_muon(mu_dtype=mu_dtype).init
    return optax.GradientTransformationExtraArgs(init, update)
