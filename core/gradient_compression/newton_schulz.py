"""Muon's orthogonalization: five Newton-Schulz steps, which take all singular values near 1.

For a wide matrix X of norm 1 and its Gram matrix G = X X^T, a step is

    F = a I + b G + c G^2,    X <- F X.

The next Gram matrix is F G F, so several steps can run on the small square G alone, and X is
multiplied once, by the product of their F. That saves six of the ten matmuls with the long side.

References:
    K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

_A, _B, _C = 3.4445, -4.7750, 2.0315  # the defaults of `optax.contrib.muon`, like the next two
_NUM_STEPS = 5
_EPSILON = 1e-8
# Each step multiplies the rounding errors of G by up to a^2 = 12, so G is recomputed from X once.
_STEPS_PER_GRAM = 2, 3
# For r times as many columns as rows, the steps cost 10 r + 5 square matmuls, or on G 4 r + 14.
_BREAK_EVEN_RATIO = 1.5
# Steps on G are unrolled. With fewer rows, they would save microseconds and compile for seconds.
_FEWEST_ROWS = 64


class Arithmetic(NamedTuple):
    """How matrices are orthogonalized. A dtype of None is that of the matrices."""

    on_gram: bool = False
    matmul_dtype: Any = None
    message_dtype: Any = None  # for moving them between devices, before they are normalized


AS_IN_OPTAX = Arithmetic()
# By the keywords of `jax.lax.platform_dependent`. Steps on G need float16's 11 bits of precision;
# a TPU multiplies with bfloat16's 8.
FASTEST = {
    "cuda": Arithmetic(True, jnp.float16, jnp.bfloat16),
    "tpu": Arithmetic(False, jnp.bfloat16, jnp.bfloat16),
    "default": Arithmetic(True, jnp.float32),
}


def orthogonalize(matrix: jax.Array, arithmetic: Arithmetic) -> jax.Array:
    """Orthogonalizes one matrix [rows, columns] with rows <= columns, and keeps its dtype."""
    if arithmetic.matmul_dtype is None:
        x = _normalize(matrix)
    else:  # The squares in a norm would underflow in float16.
        x = _normalize(matrix.astype(jnp.float32)).astype(arithmetic.matmul_dtype)

    rows, columns = x.shape
    if arithmetic.on_gram and rows >= _FEWEST_ROWS and columns > _BREAK_EVEN_RATIO * rows:
        for num_steps in _STEPS_PER_GRAM:
            x = _steps_on_gram(x, num_steps)
    else:
        x = jax.lax.fori_loop(0, _NUM_STEPS, lambda _, x: _step(x), x)
    return x.astype(matrix.dtype)


def _normalize(matrix: jax.Array) -> jax.Array:
    return matrix / (jnp.linalg.norm(matrix) + _EPSILON)


def _step(x: jax.Array) -> jax.Array:
    gram = x @ x.T.conj()
    return _A * x + (_B * gram + _C * gram @ gram) @ x


def _steps_on_gram(x: jax.Array, num_steps: int) -> jax.Array:
    def factor_of(gram: jax.Array) -> jax.Array:
        return _A * jnp.eye(len(gram), dtype=gram.dtype) + _B * gram + _C * (gram @ gram)

    gram = x @ x.T
    product = factor = factor_of(gram)
    for _ in range(num_steps - 1):
        gram = factor @ gram @ factor
        factor = factor_of(gram)
        product = factor @ product
    return product @ x
