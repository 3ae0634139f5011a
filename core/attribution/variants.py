"""Two ways of our own to make parameters near the final ones; the published one is in `tracinf`.

One is noise in proportion to the size of each tensor,

    theta_m = theta_F + scale * rms(theta_F) * e_m,    e_m ~ N(0, 1),

and the other is training on at a small learning rate, which stays where the loss is flat.
"""

from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import optax

from ..jax_tools import trees


def noisy_variants(params: Any, key: jax.Array, *, number: int = 4, scale: float = 1e-2) -> list:
    """Makes variants of the final parameters for `tracin_f`, by adding Gaussian noise.

    Args:
        params: the final parameters.
        key: typed random key.
        number: how many, at least 1.
        scale: standard deviation of the noise over the root mean square of the tensor, > 0.

    Example:
        >>> from gossamer.core import attribution
        >>> len(attribution.noisy_variants({"w": jnp.ones(3)}, jax.random.key(0), number=2))
        2
    """
    if number < 1 or scale <= 0:
        raise ValueError(
            f"`number` must be at least 1 and `scale` above 0, got {number} and {scale}."
        )

    def move(x, noise):
        rms = jnp.sqrt(jnp.mean(jnp.square(trees.widen(x))))
        return x + (scale * rms * noise).astype(noise.dtype)

    def draw(key):
        return jax.tree.map(move, params, optax.tree.random_like(key, params))

    return [draw(key) for key in jax.random.split(key, number)]


def continued_variants(
    step: Callable[[Any, Any], tuple[Any, Any]],
    state: Any,
    batches: Iterator[Any],
    *,
    number: int = 4,
    spacing: int = 10,
) -> list:
    """Makes variants of the final parameters by training on: one after every `spacing` steps.

    Args:
        step: a step that does not donate its state, see `training.train_step`; its learning rate
            should be that of the end of training.
        state: the final state, with ``params``.
        batches: training batches, at least `number` times `spacing`.
        number: how many, at least 1.
        spacing: steps from one to the next, at least 1.
    """
    if number < 1 or spacing < 1:
        raise ValueError(f"`number` and `spacing` must be at least 1, got {number} and {spacing}.")
    variants = []
    for _ in range(number):
        for _ in range(spacing):
            state, _ = step(state, next(batches))
        variants.append(state.params)
    return variants
