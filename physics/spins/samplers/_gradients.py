"""Guards against derivatives through a sampler, which are not those of a thermal average.

Automatic differentiation holds each choice to accept or reject fixed, and misses how their
probabilities change. Even where every move is accepted, two chains with the same random numbers
drift apart exponentially, so the derivative along one chain grows without bound.

The error is raised only once a cotangent reaches the step. Estimators that apply `stop_gradient` to
their samples are right, and keep working. Forward mode cannot know whether a tangent will be used,
so it gives NaN tangents and a log message.
"""

import functools
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from ....core.guards import user_warnings
from ...tracing import is_traced

_MESSAGE = (
    "Automatic differentiation through `{}` does not give the derivative of a thermal average. "
    "Apply `jax.lax.stop_gradient` to the sampler's parameters, and use reweighting: with "
    "x = -E / kT from `energy`, weight the samples by `softmax(x - stop_gradient(x))`. "
    "Or use finite differences."
)


def forbid_gradient[Tree](
    name: str, results: Tree, inputs: Any, axis_name: str | None = None
) -> Tree:
    """Returns `results`, whose derivatives with respect to `inputs` then raise a `ValueError`.

    Args:
        name: the sampler, for the message.
        results: a pytree of float arrays.
        inputs: a pytree of all that the random choices depend on.
        axis_name: the mesh axis over which the lattice is sharded, if any.
    """
    return _guard(name, axis_name, results, _traced_floats(inputs))


def _traced_floats(tree: Any) -> list[jax.Array]:
    traced = filter(is_traced, jax.tree.leaves(tree))
    return [leaf for leaf in traced if jnp.issubdtype(leaf.dtype, jnp.floating)]


@functools.partial(jax.custom_jvp, nondiff_argnums=(0, 1))
def _guard(name: str, axis_name: str | None, results: Any, inputs: list[jax.Array]) -> Any:
    return results


@_guard.defjvp
def _guard_jvp(name, axis_name, primals, tangents):
    # A scalar that depends on all inputs links each result to them through the primitive.
    total = sum(map(jnp.sum, tangents[1]))
    if axis_name is not None:
        total = jax.lax.psum(total, axis_name)
    undefined = _undefined_tangent.bind(total, sampler=name)
    return primals[0], jax.tree.map(lambda dot: dot + undefined.astype(dot.dtype), tangents[0])


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def forbid_tangent(name: str, value: jax.Array) -> jax.Array:
    """Returns `value`, and raises a `ValueError` as soon as it is differentiated.

    This serves samplers whose spins are integers. No cotangent ever reaches them, so
    `forbid_gradient` would let a derivative of zero pass.
    """
    return value


@forbid_tangent.defjvp
def _forbid_tangent_jvp(name, primals, tangents):
    raise ValueError(_MESSAGE.format(name))


def _log_and_give_nan(tangent: jax.Array, *, sampler: str) -> jax.Array:
    _log_once(sampler)
    return tangent * jnp.nan


@functools.cache  # An eager loop would repeat the message in every sweep.
def _log_once(sampler: str) -> None:
    user_warnings.log(_MESSAGE.format(sampler))


def _transpose(cotangent: Any, tangent: Any, *, sampler: str) -> NoReturn:
    raise ValueError(_MESSAGE.format(sampler))


_undefined_tangent = Primitive("undefined_tangent")
_undefined_tangent.def_abstract_eval(lambda tangent, *, sampler: tangent)
_undefined_tangent.def_impl(_log_and_give_nan)
mlir.register_lowering(_undefined_tangent, mlir.lower_fun(_log_and_give_nan, False))
batching.defvectorized(_undefined_tangent)
ad.deflinear2(_undefined_tangent, _transpose)
