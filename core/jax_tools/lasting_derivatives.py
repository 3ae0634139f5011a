"""Custom derivatives that also hold in second derivatives through `jax.lax.scan`.

When JAX differentiates a scan, it moves what is constant out of the loop, and in doing so replaces
each `jax.custom_jvp` function by its body. A second derivative then differentiates that body. This
is harmless if the rule is only a faster form of the body's derivative, but the body of a
straight-through estimator rounds, and has the derivative zero.

So `lasting_jvp` ends the body with a primitive, which JAX does not replace:

    f(x) = derivative_of(body(stop_gradient(x)), x)

The primitive returns the body's values, and has the derivative of f at x. It compiles to nothing.
To jaxpr interpreters, `jaxprs.called_jaxpr` shows it as a call that returns its first operands.

A `jax.custom_vjp` function keeps its rules. But constants that JAX (0.10.2) moves out of its body
become its first operands, and the backward rule then gets the wrong operands as its residuals.
`lasting_vjp` keeps all constants inside.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from .jaxprs import DERIVATIVE_OF

_Static = tuple[tuple[int, Any], ...]  # arguments that are no arrays, with their positions


def lasting_jvp(body: Callable[..., Any], nondiff_argnums: tuple[int, ...] = ()) -> Any:
    """Like `jax.custom_jvp`, but the rule also holds in second derivatives through a scan.

    Define the rule with `defjvp`. It must not take its primal result from `body`.

    Args:
        body: returns a pytree of arrays. It is never differentiated.
        nondiff_argnums: the positions of the arguments that are hashable values, and not arrays.
    """

    @functools.partial(jax.custom_jvp, nondiff_argnums=nondiff_argnums)
    @functools.wraps(body)
    def function(*arguments: Any) -> Any:
        """Computes `body` without gradients, and passes its results through `derivative_of`."""
        static = tuple((position, arguments[position]) for position in nondiff_argnums)
        operands = [x for position, x in enumerate(arguments) if position not in nondiff_argnums]
        outputs = body(*_insert(static, jax.lax.stop_gradient(operands)))
        values, output_structure = jax.tree.flatten(outputs)
        arrays, structure = jax.tree.flatten(operands)
        # The primitive remembers `function`, so that its JVP rule can use the custom derivative.
        call = _Call(function, static, structure)
        results = _derivative_of.bind(*values, *arrays, call=call, num_values=len(values))
        return output_structure.unflatten(results)

    return function


def lasting_vjp(body: Callable[..., Any], nondiff_argnums: tuple[int, ...] = ()) -> Any:
    """Like `jax.custom_vjp`, but keeps JAX from hoisting constants out of the body.

    Use it if the residuals include the operands, which hoisted constants would displace.
    """

    @functools.partial(jax.custom_vjp, nondiff_argnums=nondiff_argnums)
    @functools.wraps(body)
    def function(*arguments: Any) -> Any:
        # JAX moves nothing out of a checkpoint. It recomputes nothing, as the rules replace it.
        return jax.checkpoint(lambda: body(*arguments), prevent_cse=False)()

    return function


@dataclasses.dataclass(frozen=True, repr=False)
class _Call:
    """A function of flat arrays, with its static arguments. Equal calls share compiled code."""

    function: Any
    static: _Static
    structure: Any  # of the other arguments
    maps: tuple[tuple[Any, Any], ...] = ()  # the axes of each `vmap`, the innermost first

    def __call__(self, *arrays: Any) -> tuple[jax.Array, ...]:
        """Calls the function on flat arrays under the recorded `vmap`s; returns flat results."""

        def call(*arrays: Any) -> tuple[jax.Array, ...]:
            arguments = _insert(self.static, self.structure.unflatten(arrays))
            return tuple(jax.tree.leaves(self.function(*arguments)))

        for in_axes, out_axes in self.maps:
            call = jax.vmap(call, in_axes, out_axes)
        return call(*arrays)

    def __repr__(self) -> str:
        return self.function.__name__


def _insert(static: _Static, operands: Sequence[Any]) -> list[Any]:
    """Inserts the static arguments among the operands, at their original positions."""
    arguments = [*operands]
    for position, value in sorted(static):
        arguments.insert(position, value)
    return arguments


def _differentiate(
    primals: Sequence[Any], tangents: Sequence[Any], *, call: _Call, num_values: int
) -> tuple[Any, Any]:
    """The JVP rule of `derivative_of`: takes the tangents from the function's custom rule.

    That rule recomputes the primal values, which the compiler drops as unused.
    """
    # The primitive's inputs are the body's `num_values` results, then the function's operands.
    operand_tangents = [*map(ad.instantiate_zeros, tangents[num_values:])]
    _, value_tangents = jax.jvp(call, [*primals[num_values:]], operand_tangents)
    return _derivative_of.bind(*primals, call=call, num_values=num_values), value_tangents


def _map(
    arrays: Sequence[Any], axes: Sequence[int | None], *, call: _Call, num_values: int
) -> tuple[Any, Any]:
    """The `vmap` rule of `derivative_of`: returns its results, and their mapped axes.

    The first `num_values` of `arrays` are the body's results, which `vmap` has mapped already; the
    others are the function's operands. `axes` has the mapped axis of each, or None. The JVP rule
    will rerun `call` on these batched operands, so this `vmap` is added to `call`.
    """
    operands = arrays[num_values:]
    value_axes, operand_axes = axes[:num_values], tuple(axes[num_values:])
    # Even an unbatched value may have a batched derivative, so it is broadcast along a new axis 0.
    out_axes = tuple(0 if axis is None else axis for axis in value_axes)
    values = jax.vmap(lambda *arrays: arrays[:num_values], tuple(axes), out_axes)(*arrays)
    mapped_call = dataclasses.replace(call, maps=(*call.maps, (operand_axes, out_axes)))
    results = _derivative_of.bind(*values, *operands, call=mapped_call, num_values=num_values)
    return results, out_axes


def _take_values(*operands: Any, call: _Call, num_values: int) -> Sequence[Any]:
    """Evaluates `derivative_of`, which returns its first `num_values` operands."""
    del call
    return operands[:num_values]


_derivative_of = Primitive(DERIVATIVE_OF)
_derivative_of.multiple_results = True
_derivative_of.def_impl(_take_values)
_derivative_of.def_abstract_eval(_take_values)
ad.primitive_jvps[_derivative_of] = _differentiate
batching.primitive_batchers[_derivative_of] = _map
mlir.register_lowering(
    _derivative_of, lambda context, *operands, **options: _take_values(*operands, **options)
)
