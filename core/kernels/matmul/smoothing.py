"""The factors that multiply a matmul's inputs before their Hadamard rotation.

In training, the current weights decide whether a matrix is rotated at all, so a compiled step must
be able to do either. The flag travels with the factors, which every reader of the matrix needs.
"""

import dataclasses
from collections.abc import Callable

import jax


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class SwitchedSmoothing:
    """Smoothing factors, with a flag for each matrix that can switch its rotation off."""

    factors: jax.Array
    """``[..., in]`` float32."""
    is_rotated: jax.Array
    """``[..., 1]`` int32, which kernels can read; 0 replaces the rotation by the identity."""


type Smoothing = jax.Array | SwitchedSmoothing


def split(smoothing: Smoothing) -> tuple[jax.Array, jax.Array | None]:
    """Returns the factors, and the flags; None if the rotation cannot be switched off."""
    if isinstance(smoothing, SwitchedSmoothing):
        return smoothing.factors, smoothing.is_rotated
    return smoothing, None


def factors_of(smoothing: Smoothing) -> jax.Array:
    """Returns the factors ``[..., in]``."""
    factors, _ = split(smoothing)
    return factors


def with_factors(smoothing: Smoothing, factors: jax.Array) -> Smoothing:
    """Replaces the factors, and keeps the flags."""
    _, is_rotated = split(smoothing)
    return factors if is_rotated is None else SwitchedSmoothing(factors, is_rotated)


def switch_kernel(
    kernel: Callable[[jax.Array, int], jax.Array], smoothing: Smoothing, rotation: int
) -> jax.Array:
    """Calls ``kernel(factors, rotation)`` for one matrix, with 1 if its rotation is switched off.

    This is for CPUs, where a branch costs next to nothing.
    """
    factors, is_rotated = split(smoothing)
    if is_rotated is None:
        return kernel(factors, rotation)
    return jax.lax.cond(
        is_rotated[0], lambda: kernel(factors, rotation), lambda: kernel(factors, 1)
    )
