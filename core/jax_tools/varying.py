"""Gives arrays the types that JAX demands inside `jax.shard_map`.

With its default checks, `shard_map` records in each array's type over which mesh axes the array
varies, that is, may differ between devices. A new array, such as a zero state, varies over none.
JAX converts the operands of ordinary operations by itself, but leaves three cases to the caller:

    loops               the carry must have the same type in every iteration: `scan`, `while_loop`
    custom gradients    each gradient must have the type of its operand: `alike`
    inner gradients     that of a shared array is silently summed over the devices: `like_result`

A conversion changes no value and sends nothing. Its derivative is the sum over the devices, which
is the right gradient for a shared array. Arrays are converted only as far as necessary, so a result
of shared inputs stays shared. Under `jax.pmap`, with ``check_vma=False`` and outside `shard_map`,
nothing is converted, and nothing is traced twice.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax

Axes = frozenset[Any]


def axes_of_type(array_type: Any) -> Axes:
    """Returns the mesh axes over which arrays of a type vary."""
    return array_type.manual_axis_type.varying


def axes_of(*trees: Any) -> Axes:
    """Returns the mesh axes over which any array of some pytrees varies."""
    arrays = [leaf for leaf in jax.tree.leaves(trees) if isinstance(leaf, jax.Array)]
    return frozenset().union(*(axes_of_type(jax.typeof(array)) for array in arrays))


def make_type(shape: Sequence[int], dtype: Any, axes: Axes) -> jax.ShapeDtypeStruct:
    """Returns the type of an unsharded array that varies over `axes`, to trace a function with."""
    if not axes:
        return jax.ShapeDtypeStruct(shape, dtype)
    on_mesh = jax.NamedSharding(jax.sharding.get_abstract_mesh(), jax.P())
    variation = jax.sharding.ManualAxisType(varying=axes)
    return jax.ShapeDtypeStruct(shape, dtype, sharding=on_mesh, manual_axis_type=variation)


def over[Tree](tree: Tree, axes: Collection[Any]) -> Tree:
    """Marks all arrays of a pytree as varying over the mesh `axes`, in `shard_map`'s types."""

    def convert(leaf: Any) -> Any:
        missing = tuple(sorted({*axes} - axes_of(leaf)))
        return jax.lax.pcast(leaf, missing, to="varying") if missing else leaf

    return jax.tree.map(convert, tree) if axes else tree


def alike(*trees: Any) -> tuple[Any, ...]:
    """Converts all arrays of some pytrees to vary over the same axes."""
    return over(trees, axes_of(trees)) if _manual_axes() else trees


def like_result[Tree](function: Callable[..., Any], point: Tree, *others: Any) -> Tree:
    """Marks `point` as varying like ``function(point, *others)``, so its gradient stays local.

    Only tracing can tell over which axes the result varies: `function` may close over data that
    differ between devices, or sum over an axis itself, as a tensor-parallel model does.
    """
    if not _can_vary_further(point):
        return point
    result_axes = _trace_axes(lambda: function(point, *others))
    return over(point, frozenset().union(*result_axes))


def scan[Tree](
    body: Callable[[Tree, Any], tuple[Tree, Any]],
    carry: Tree,
    inputs: Any = None,
    *,
    length: int | None = None,
    **options: Any,
) -> tuple[Tree, Any]:
    """`jax.lax.scan` for a carry that may start out equal on all devices, and then differ.

    For example, a running sum starts as a shared zero, and varies once a device adds its own data.
    JAX would reject that change of type, so the carry is marked as varying from the start.
    """
    if not _is_check_vma_enabled():
        return jax.lax.scan(body, carry, inputs, length, **options)

    def next_carries(carry: Tree) -> Tree:
        """Applies `body` to `carry` and each input. It is only traced, for the results' types."""

        def apply_body(_: None, x: Any) -> tuple[None, Tree]:
            next_carry, _outputs = body(carry, x)
            return None, next_carry

        # Unlike taking the first input, a scan also works if `inputs` is None or empty.
        _, carries = jax.lax.scan(apply_body, None, inputs, length)
        return carries

    def typed_body(carry: Tree, x: Any) -> tuple[Tree, Any]:
        next_carry, outputs = body(carry, x)
        return _vary_like(next_carry, carry), outputs

    typed_carry = _settle(next_carries, carry)
    return jax.lax.scan(typed_body, typed_carry, inputs, length, **options)


def while_loop[Tree](
    condition: Callable[[Tree], Any], body: Callable[[Tree], Tree], carry: Tree
) -> Tree:
    """`jax.lax.while_loop` for a carry that may start out equal on all devices, and then differ."""
    if not _is_check_vma_enabled():
        return jax.lax.while_loop(condition, body, carry)

    def next_carry(carry: Tree) -> Tree:
        # If the devices stop after different iterations, even a counter differs between them.
        return over(body(carry), axes_of(condition(carry)))

    def typed_body(carry: Tree) -> Tree:
        return _vary_like(body(carry), carry)

    return jax.lax.while_loop(condition, typed_body, _settle(next_carry, carry))


def _settle[Tree](advance: Callable[[Tree], Tree], carry: Tree) -> Tree:
    """Marks a loop's initial carry as varying over every axis that a later carry varies over.

    `advance` is one iteration of the loop, and is traced until the types stop changing. Once is not
    enough: in ``(a, b) -> (a + local_data, a)``, `a` varies after one iteration, and `b` after two.
    """
    while _can_vary_further(carry):  # It ends, since each round adds an axis to a leaf.
        leaves, structure = jax.tree.flatten(carry)
        later_axes = _trace_axes(lambda carry=carry: advance(carry))
        if all(axes <= axes_of(leaf) for leaf, axes in zip(leaves, later_axes, strict=True)):
            break
        carry = structure.unflatten(map(over, leaves, later_axes))
    return carry


def _vary_like[Tree](tree: Tree, model: Tree) -> Tree:
    """Marks each leaf as varying over the axes of its counterpart in `model`."""
    return jax.tree.map(lambda leaf, like: over(leaf, axes_of(like)), tree, model)


def _can_vary_further(tree: Any) -> bool:
    """Whether `shard_map` checks types, and some leaf does not yet vary over all its axes."""
    axes = frozenset(_manual_axes())
    return any(axes - axes_of(leaf) for leaf in jax.tree.leaves(tree)) and _is_check_vma_enabled()


def _is_check_vma_enabled() -> bool:
    """Returns whether this is inside a `shard_map` whose types record how arrays vary."""
    axes = _manual_axes()
    # A probe: with type checks, a constant that is marked as varying shows that in its type.
    return bool(axes) and any(_trace_axes(lambda: over(0, axes)))


def _trace_axes(function: Callable[[], Any]) -> list[Axes]:
    """Returns the axes over which each leaf of a result varies, without computing it."""
    return [axes_of_type(array_type) for array_type in jax.make_jaxpr(function)().out_avals]


def _manual_axes() -> tuple[Any, ...]:
    return jax.sharding.get_abstract_mesh().manual_axes
