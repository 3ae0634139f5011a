"""Tells under which of JAX's transformations the caller runs."""

from typing import Any

import jax
import jax.numpy as jnp
from jax.core import Tracer, eval_context
from jax.extend.core import take_current_trace

# Whether `quantize` records an eager call. A jitted function that has run before, as most of
# `jax.numpy` has, bypasses the recording trace unless it gets a weight. Under this context it has
# never run by itself, so the recording sees it. Creating a context makes every jitted function
# compile again, so that must not wait for the first eager call.
IS_RECORDED = jax.make_user_context(False)


def is_eager() -> bool:
    """Tells whether operations give values here, as they do outside `jax.jit` and loops."""
    return not isinstance(jnp.zeros(()), Tracer)


def is_transformed() -> bool:
    """Tells whether any transformation of JAX is at work here, such as `jit`, `grad` or `vmap`."""
    with take_current_trace() as current:
        return not only_evaluates(current)


def only_evaluates(trace: Any) -> bool:
    """Whether a trace is JAX's base evaluation trace, with no transformation active."""
    with eval_context(), take_current_trace() as evaluating:
        return trace is evaluating
