"""Checks of values, such as that an index lies within its table, which also hold under `jit`.

XLA never fails: it clips an index, or gives NaN. Known values are therefore checked at once, and
raise a ValueError. For traced ones the program gets a branch that raises it from the host, and that
costs nothing unless it is taken. A program with such a branch cannot be stored, so `jax.export`
and `skipped` leave it out.
"""

import contextlib
import contextvars
import functools
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.core import Tracer
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir

# Operators are plain functions of arrays, so the interpreter tells them these two by context.
_PLACE = contextvars.ContextVar("place", default="")
_SKIPS_TRACED = contextvars.ContextVar("skips_traced", default=False)


def require(holds: Any, values: Any, rule: str) -> Any:
    """Returns integer `values`, which must be used in place of the given ones, if a rule holds.

    Args:
        holds: booleans that must all be true.
        values: what the rule is about.
        rule: the message of the error.
    """
    if not isinstance(holds, Tracer):
        if not np.all(holds):
            raise ValueError(rule)
        return values
    if _SKIPS_TRACED.get():
        return values
    # The values depend on the check, or JAX would drop it as unused.
    zero = _check.bind(jnp.all(holds), message=f"{_PLACE.get()}{rule}.")
    return values + zero.astype(values.dtype)


@contextlib.contextmanager
def at(place: str) -> Iterator[None]:
    """Begins the messages of traced checks with `place`."""
    token = _PLACE.set(place)
    try:
        yield
    finally:
        _PLACE.reset(token)


@contextlib.contextmanager
def skipped() -> Iterator[None]:
    """Leaves traced values unchecked, for a program that will be stored."""
    token = _SKIPS_TRACED.set(True)
    try:
        yield
    finally:
        _SKIPS_TRACED.reset(token)


def _check_now(holds: Any, *, message: str) -> Any:
    """Returns False in the shape of `holds`, or raises if any of it is false."""
    if not np.all(holds):
        raise ValueError(message)
    return np.zeros_like(holds)


def _lower_check(context: Any, holds: Any, *, message: str) -> Any:
    def check(holds: jax.Array) -> jax.Array:
        if context.module_context.lowering_parameters.for_export:
            return jnp.zeros_like(holds)
        on_host = functools.partial(_check_now, message=message)
        like = jax.ShapeDtypeStruct(holds.shape, holds.dtype)
        # Both branches give False, which `require` adds as 0. Only a failure calls the host.
        return jax.lax.cond(
            holds.all(), jnp.logical_not, lambda x: x & jax.pure_callback(on_host, like, x), holds
        )

    return mlir.lower_fun(check, multiple_results=False)(context, holds)


_check = Primitive("gossamer_check")
_check.def_impl(lambda holds, message: jnp.asarray(_check_now(holds, message=message)))
_check.def_abstract_eval(lambda holds, message: holds)
mlir.register_lowering(_check, _lower_check, cacheable=False)
batching.primitive_batchers[_check] = lambda operands, axes, message: (
    _check.bind(*operands, message=message),
    axes[0],
)
