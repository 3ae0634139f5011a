"""Random subsets of the valid positions of sequences, of given sizes.

Every position draws a uniform value, and the smallest are chosen:

    chosen = { t : rank(x_t) < count },    x_t ~ U[0, 1) where t is a candidate, else infinity,

which is a uniform choice of ``count`` positions without replacement, with static shapes.  A row's
draw does not depend on how far the rows are padded.
"""

import jax
import jax.numpy as jnp


def draw_subset(key: jax.Array, candidates: jax.Array, counts: jax.Array) -> jax.Array:
    """Chooses positions uniformly without replacement, independently for every row.

    Args:
        key: random key.
        candidates: ``[batch, size]`` boolean, positions to choose from.
        counts: ``[batch]``, subset sizes, capped at the number of candidates.

    Returns:
        ``[batch, size]`` boolean.

    Example:
        >>> from gossamer.speech.features.random_subsets import draw_subset
        >>> chosen = draw_subset(jax.random.key(0), jnp.ones((2, 9), bool), jnp.array([3, 0]))
        >>> chosen.sum(axis=1).tolist()
        [3, 0]
    """
    batch, size = candidates.shape
    numbers = draw_uniform(key, (batch, size))
    order = jnp.argsort(jnp.where(candidates, numbers, jnp.inf), axis=1)
    ranks = jnp.argsort(order, axis=1)  # the inverse permutation: each position's rank
    return candidates & (ranks < counts[:, None])


def draw_uniform(key: jax.Array, shape: tuple[int, int]) -> jax.Array:
    """Draws uniform values in [0, 1) of the shape ``[batch, size]``, independently of padding.

    With the same key and batch, the result for a size of 5 begins with the 3 columns of the result
    for a size of 3.
    """
    batch, size = shape
    # JAX derives each value from its row-major index. With `size` as the leading axis, a larger
    # size only appends indices, and leaves the earlier ones unchanged.
    return jax.random.uniform(key, (size, batch)).T
