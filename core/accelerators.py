"""What the compilers of GPUs and TPUs must be told; a CPU runs the same program without it."""

import functools
from collections.abc import Callable
from typing import ParamSpec, TypeVar

import jax
import jax.numpy as jnp

_Inputs = ParamSpec("_Inputs")
_Result = TypeVar("_Result")


def precise(function: Callable[_Inputs, _Result]) -> Callable[_Inputs, _Result]:
    """The function with products in full precision; by default they keep 8 or 11 bits."""

    @functools.wraps(function)
    def call(*arguments: _Inputs.args, **options: _Inputs.kwargs) -> _Result:
        with jax.default_matmul_precision("highest"):
            return function(*arguments, **options)

    return call


def unfused(x: jax.Array) -> jax.Array:
    """The same array; on a GPU it is written to memory, and so is its gradient.

    The compiler of jax 0.10.2 fails on some reshapes that it has fused into a product.
    """
    return jax.lax.platform_dependent(x, cuda=jax.lax.optimization_barrier, default=jnp.asarray)
