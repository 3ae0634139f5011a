"""Tells Muon which arrays of a model are matrices, and along which axes these are stacked.

Scanned layers and experts put many matrices into one array, and make vectors look like matrices.
The model itself knows best: `matrix_uses` reads its products. Where there is no model to trace, or
a weight goes into a kernel, flax's annotations and the names of the arrays tell what they can.
"""

import re
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import jax
from optax.contrib import MuonDimensionNumbers

from .. import annotations, trees
from . import matrix_uses, muon, stacked_layers

_STACKING = re.compile(r"layers?|stage|exp|experts?")  # annotations of an axis
# What holds stacked layers, unless the number of a single one follows.
_STACK = re.compile(r"(.*\b(layers|blocks|stacked)/)(?!(layers?|blocks?)?_?\d)")
_VECTOR = re.compile(r"bias$|(norm|\bln)[\d_]*/(w|weight|gain|gamma)\b")
_TABLE = re.compile(r"emb(ed\w*)?(\b|_)|\b(wte|wpe)\b")  # which a product of one-hot rows may read


class _Weight(NamedTuple):
    """What a tree tells about one of its arrays."""

    name: str  # without the key of a box
    shape: tuple[int, ...]
    annotation: annotations.Names


def find_matrices(
    params: Any, model: Callable[..., Any] | None = None, *examples: Any
) -> muon.MatrixAxes:
    """Identifies the hidden-layer weight matrices that `diloco` should optimize with Muon.

    You need this only if the model's structure cannot be inferred from its parameter names and
    shapes. In arrays that stack several layers or experts, each layer or expert is treated as a
    separate matrix. Embedding tables, the output layer, vectors, per-channel filters and matrices
    with fewer than 8 rows or columns use AdamW.

    Args:
        params: the parameter pytree that you pass to the optimizer, with arrays or abstract shapes
            as leaves. Keep any Flax metadata boxes, such as ``nn.Partitioned``.
        model: an optional function ``model(params, *examples)``, such as the loss. It is traced,
            but not run, to determine how each parameter is used. If it is omitted, an axis is
            assumed to index stacked matrices if it is annotated as "layers", "stage" or "experts",
            or if it is shared by all arrays under a key named "layers", "blocks" or "stacked".
            Embedding tables and output layers are then recognized by their conventional names.
        *examples: the remaining arguments of `model`, such as a batch or its abstract shapes.

    Returns:
        A function to pass as `matrix_axes` to `diloco` or `muloco`. It maps a parameter's name and
        shape to ``optax.contrib.MuonDimensionNumbers``, or to None if the parameter uses AdamW.

    Example:
        >>> params = {"gains": jnp.ones((12, 16)), "kernels": jnp.ones((12, 16, 16))}
        >>> def loss(params, x):
        ...     layer = lambda x, w: (jnp.tanh((x * w["gains"][None]) @ w["kernels"]), None)
        ...     return jax.lax.scan(layer, x, params)[0].mean()
        >>> matrix_axes = gossamer.find_matrices(params, loss, jnp.ones((4, 16)))
        >>> matrix_axes("kernels", (12, 16, 16)), matrix_axes("gains", (12, 16))
        (MuonDimensionNumbers(reduction_axis=(1,), output_axis=(2,)), None)
        >>> optimizer = gossamer.diloco(1e-3, matrix_axes=matrix_axes)
    """
    weights = _list_weights(params)
    uses = (
        {}
        if model is None
        else matrix_uses.find_uses(_trace(model, params, examples), len(weights))
    )
    found = {}
    for position, weight in enumerate(weights):
        axes = uses[position] if position in uses else _read_description(weight, weights)
        is_table = "vocab" in weight.annotation or _TABLE.search(weight.name.lower())
        is_hidden = axes is not None and not is_table and not muon.is_narrow(weight.shape, axes)
        found[weight.name, weight.shape] = axes if is_hidden else None
    return _as_function(found)


def guess_matrices(params: Any) -> muon.MatrixAxes:
    """Finds hidden matrices by names and shapes alone, so that boxes make no difference."""
    weights = _list_weights(params)
    shapes = {x.name: x.shape for x in weights if not _TABLE.search(x.name.lower())}
    stacking = stacked_layers.find_stacking_axes(shapes)
    found = {}
    for weight in weights:
        is_table = weight.name not in stacking
        axes = None if is_table else _read_unstacked(weight, stacking[weight.name])
        found[weight.name, weight.shape] = axes
    return _as_function(found)


def _list_weights(params: Any) -> list[_Weight]:
    return [
        _Weight(trees.join(path), array.shape, annotations.names_of(node))
        for path, node in jax.tree.leaves_with_path(params, is_leaf=annotations.is_box)
        for array in filter(_is_array, jax.tree.leaves(node))
    ]


def _as_function(found: dict[Any, MuonDimensionNumbers | None]) -> muon.MatrixAxes:
    """Returns a lookup in a table whose keys are names and shapes."""

    def matrix_axes(name: str, shape: tuple[int, ...]) -> MuonDimensionNumbers | None:
        without_box = name.rpartition("/")[0]
        for key in (name, tuple(shape)), (without_box, tuple(shape)):
            if key in found:
                return found[key]
        if not shape:  # a Python number
            return None
        raise ValueError(
            "`find_matrices` must be called with the same parameter pytree as the optimizer, but "
            f"it has seen no {name} of shape {shape}. The parameters passed to `find_matrices` "
            f"have names such as {next(iter(found))[0]}."
        )

    return matrix_axes


def _is_array(leaf: Any) -> bool:
    return hasattr(leaf, "shape") and hasattr(leaf, "dtype")


def _trace(model: Callable[..., Any], params: Any, examples: tuple[Any, ...]) -> Any:
    """Returns the jaxpr of a model, whose arguments are the arrays of its weights and examples."""
    leaves, structure = jax.tree.flatten((params, *examples))
    arrays = {position: leaf for position, leaf in enumerate(leaves) if _is_array(leaf)}

    def run(arrays: dict[int, Any]) -> None:
        model(*structure.unflatten(arrays.get(i, leaf) for i, leaf in enumerate(leaves)))

    return jax.make_jaxpr(run)(arrays)


def _read_description(weight: _Weight, weights: list[_Weight]) -> MuonDimensionNumbers | None:
    """Reads an array by its annotation, and by the name of its container."""
    stacking: set[int | None] = {
        axis
        for axis, name in enumerate(weight.annotation)
        if isinstance(name, str) and _STACKING.fullmatch(name)
    }
    if stack := _STACK.match(weight.name):
        shapes = [other.shape for other in weights if other.name.startswith(stack[1])]
        if not {"layer", "layers"} & set(weight.annotation):
            stacking.add(_find_common_axis(shapes))
    return _read_unstacked(weight, stacking)


def _read_unstacked(
    weight: _Weight, stacking: Collection[int | None]
) -> MuonDimensionNumbers | None:
    """Reads an array without its stacking axes as `muon.hidden_matrix_axes` does."""
    is_depthwise = "conv" in weight.name.lower() and weight.shape[-2:-1] == (1,)
    if is_depthwise or _VECTOR.search(weight.name.lower()):
        return None
    others = [axis for axis in range(len(weight.shape)) if axis not in stacking]
    axes = muon.hidden_matrix_axes(weight.name, tuple(weight.shape[axis] for axis in others))
    if axes is None:
        return None
    return MuonDimensionNumbers(*(tuple(others[i] for i in jax.tree.leaves(x)) for x in axes))


def _find_common_axis(shapes: list[tuple[int, ...]]) -> int | None:
    """Finds the shortest axis on which all arrays agree, if any."""
    lengths = [set(each) for each in zip(*shapes, strict=False)]
    common = [axis for axis, each in enumerate(lengths) if len(each) == 1]
    return min(common, key=shapes[0].__getitem__, default=None)
