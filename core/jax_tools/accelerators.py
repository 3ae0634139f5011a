"""Workarounds for the GPU and TPU compilers, which change nothing on a CPU."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.experimental.layout import Layout, with_layout_constraint


def precise[**Inputs, Result](function: Callable[Inputs, Result]) -> Callable[Inputs, Result]:
    """Makes a function multiply matrices in full precision; accelerators keep 8 or 11 bits."""

    @functools.wraps(function)
    def call(*arguments: Inputs.args, **options: Inputs.kwargs) -> Result:
        with jax.default_matmul_precision("highest"):
            return function(*arguments, **options)

    return call


def find_platform() -> str:
    """Returns "cpu", "gpu" or "tpu" for the program that is being traced.

    Without a mesh this is JAX's default, so only speed may depend on the answer. Unlike
    ``jax.lax.platform_dependent``, it saves tracing the code of the other platforms.
    """
    device = jax.sharding.get_abstract_mesh().abstract_device
    return jax.default_backend() if device is None else device.platform


def unfused(x: jax.Array) -> jax.Array:
    """Returns `x`, and makes a GPU write it and its gradient to memory instead of fusing them.

    The compiler of jax 0.10.2 fails on some reshapes that it has fused into a matmul.
    """
    return jax.lax.platform_dependent(x, cuda=jax.lax.optimization_barrier, default=jnp.asarray)


def row_major(x: jax.Array) -> jax.Array:
    """Returns `x`, and makes a GPU keep it and its gradient in row-major layout."""

    def constrain(x: jax.Array) -> jax.Array:
        return with_layout_constraint(x, Layout(tuple(range(x.ndim))))

    return jax.lax.platform_dependent(x, cuda=constrain, default=lambda x: x)
