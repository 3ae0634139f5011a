"""Quantization under explicit sharding, which rejects the reshapes that packing needs.

These functions run such code under ``auto_axes``, and state the sharding of its result.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import NamedSharding, PartitionSpec, auto_axes

from ...jax_tools import varying
from ...kernels.matmul.layout import PackedCodes, PackedWithCopy
from .layouts import Layout
from .stored import Stored, StoredWithFloats, input_clips
from .views import View


def like_weight(function: Callable[..., Stored], parameter: Any, *others: Any) -> Stored:
    """Quantizes by ``function(parameter, *others)``, and shards the result like `parameter`.

    If the weight's outputs are sharded over a mesh axis, so are the outputs of its codes and
    scales. An axis stays replicated if its mesh axes do not divide its size. Without explicit
    sharding, this is a plain call.
    """
    sharding = jax.typeof(parameter).sharding
    if not sharding.mesh.explicit_axes:
        return function(parameter, *others)
    unsharded = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), (parameter, *others))
    shapes = jax.eval_shape(function, *unsharded)
    # The names of the mesh axes that shard each axis of the matrices [..., in, out].
    *stack, inputs, outputs = _find_mesh_axes(parameter.shape, sharding.spec, shapes.layout)

    def sharding_for(like: Any, *mesh_axes: tuple[Any, ...]) -> NamedSharding:
        """Shards each axis of `like` over its mesh axes, if these divide its size."""
        spec = [
            names if size % math.prod(sharding.mesh.shape[name] for name in names) == 0 else ()
            for size, names in zip(like.shape, mesh_axes, strict=False)
        ]
        return NamedSharding(sharding.mesh, PartitionSpec(*(names or None for names in spec)))

    def node_shardings(node: Any) -> Any:
        if isinstance(node, PackedWithCopy):
            return node_shardings(node.without_copy()).with_copy(node_shardings(node.unpacked))
        if isinstance(node, PackedCodes):
            # Packed arrays have their blocks of outputs before their inputs.
            return jax.tree.map(lambda x: sharding_for(x, *stack, outputs, inputs), node)
        return sharding_for(node, *stack, inputs, outputs)

    out_shardings = jax.tree.map(
        node_shardings, shapes, is_leaf=lambda node: isinstance(node, PackedCodes)
    )
    if shapes.smoothing is not None:  # it is small, and multiplies the activations
        smoothing = jax.tree.map(lambda x: sharding_for(x, *stack), shapes.smoothing)
        out_shardings = dataclasses.replace(out_shardings, smoothing=smoothing)
    with_auto_axes: Any = auto_axes(function, out_sharding=out_shardings)
    return with_auto_axes(parameter, *others)


def _find_mesh_axes(
    shape: tuple[int, ...], spec: PartitionSpec, layout: Layout
) -> list[tuple[Any, ...]]:
    """Returns the mesh axes that shard each axis of a parameter's matrices ``[..., in, out]``.

    `shape` and `spec` are the parameter's. For a table [vocabulary, width] with the spec
    ``("model", None)``, which is stored as [width, vocabulary], the result is ``[(), ("model",)]``.
    """
    # The layout may split an axis of the parameter, and the outermost part takes its sharding.
    # That part is recognized by having the same product of sizes before it.
    names_by_outer_size = {}
    for axis, names in enumerate(spec):
        if shape[axis] > 1:
            names_by_outer_size[math.prod(shape[:axis])] = names

    def mesh_axes_of(layout_axes: tuple[int, ...]) -> tuple[Any, ...]:
        entries = [
            names_by_outer_size.get(math.prod(layout.shape[:axis]))
            for axis in layout_axes
            if layout.shape[axis] > 1
        ]
        return tuple(jax.tree.leaves(entries))  # an entry is None, a name or a tuple of names

    # Each stack axis stays an axis of its own. The input axes are merged, and so are the outputs.
    stack = [mesh_axes_of((axis,)) for axis in layout.axes.stack]
    return [*stack, mesh_axes_of(layout.axes.inputs), mesh_axes_of(layout.axes.outputs)]


def is_stack(stored: Stored) -> bool:
    """Whether all arrays of a quantized weight can be sharded along the parameter's first axis.

    That needs a stack of matrices along that axis, each with its own scales, and no input clips.
    """
    if isinstance(stored, StoredWithFloats):  # which has one flag for all matrices
        return False
    has_stack_first = stored.layout is not None and stored.layout.axes.stack[:1] == (0,)
    codes = stored.codes
    has_own_scales = codes.scale.shape[:-2] == codes.shape[:-2]  # for each matrix
    return has_stack_first and has_own_scales and not input_clips(stored)


def type_of(stored: Stored) -> jax.ShapeDtypeStruct:
    """Returns the abstract float array that stands for a quantized weight during tracing.

    Only the explicit sharding of a stack's first axis can be recovered; other axes are replicated.
    """
    sharding = jax.typeof(stored.codes.scale).sharding if is_stack(stored) else None
    # Under `shard_map`, the type must vary over the same mesh axes as the weight's arrays.
    if sharding is None or not sharding.spec[0]:
        return varying.make_type(stored.shape, stored.dtype, varying.axes_of(stored))
    by_matrix = NamedSharding(sharding.mesh, PartitionSpec(sharding.spec[0]))
    return jax.ShapeDtypeStruct(stored.shape, stored.dtype, sharding=by_matrix)


def replicate(x: Any) -> Any:
    """Replicates an explicitly sharded array; returns any other array unchanged."""
    sharding = jax.typeof(x).sharding
    if not any(sharding.spec):
        return x
    return jax.sharding.reshard(x, NamedSharding(sharding.mesh, PartitionSpec()))


def gather_last_axis(x: jax.Array) -> jax.Array:
    """Keeps the compiler from sharding the last axis of an array over automatic mesh axes."""
    mesh = jax.typeof(x).sharding.mesh
    if not mesh.auto_axes or mesh.explicit_axes:
        return x
    spec = PartitionSpec(*[PartitionSpec.UNCONSTRAINED] * (x.ndim - 1), None)
    return jax.lax.with_sharding_constraint(x, NamedSharding(mesh, spec))


def like_result(
    function: Callable[..., jax.Array], like: Any, view: View, *others: Any
) -> jax.Array:
    """Calls ``function(view, *others)``, and shards the result like the abstract value `like`.

    If an array in `others` is explicitly sharded, the function runs with the mesh axes made
    automatic, so that it may reshape freely. Otherwise this is a plain call.
    """
    meshes = (jax.typeof(array).sharding.mesh for array in jax.tree.leaves(others))
    mesh = next((mesh for mesh in meshes if mesh.explicit_axes), None)
    if mesh is None:
        return function(view, *others)
    if (current := jax.sharding.get_abstract_mesh()).are_all_axes_auto:
        # The model has made the axes automatic already, as JAX's indexing does. The arrays are
        # still on the explicit mesh, and must move to the current one.
        replicated = NamedSharding(current, PartitionSpec())
        return function(view, *jax.sharding.reshard(others, replicated))

    # A view is not a pytree of arrays, so only its dynamic indices pass through `auto_axes`.
    def run(indices: list[jax.Array], *others: Any) -> jax.Array:
        picks = (
            pick._replace(indices=given) for pick, given in zip(view.picks, indices, strict=True)
        )
        return function(view._replace(picks=tuple(picks)), *others)

    with_auto_axes: Any = auto_axes(run, out_sharding=NamedSharding(mesh, like.sharding.spec))
    return with_auto_axes([pick.indices for pick in view.picks], *others)
