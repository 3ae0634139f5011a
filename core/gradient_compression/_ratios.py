"""The compression ratio of each gradient array, and the arrays that are sent uncompressed.

In identifiers, a rate is a compression ratio, and a dense array is one that is sent uncompressed.
"""

import math
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.core import Tracer

# Numbers or booleans in a pytree prefix of the parameters, or a function that returns them.
Rate = optax.Params | Callable[[optax.Params], optax.Params]
Mask = Rate | None

SMALL = 1000  # Arrays with fewer elements are sent uncompressed by default.


def resolve_rates(tree: optax.Params, rate: Rate, dense: Mask = None) -> list[float]:
    """Returns the compression ratio of each leaf of a pytree; 1 for an uncompressed leaf.

    `rate` gives the ratios, and `dense` masks the leaves to send uncompressed. Each is a scalar, a
    pytree prefix of `tree`, or a function that returns one given `tree`. Without `dense`, a ratio
    of 100 gives [1.0, 100.0] for a small bias and a large kernel.
    """
    rate = _evaluate_option(rate, tree)
    if any(isinstance(r, Tracer) for r in jax.tree.leaves(rate)):
        raise TypeError(
            "the compression ratio `rate` determines the shapes of the communicated arrays, so it "
            "must be a static number, got a tracer. Use "
            '`optax.inject_hyperparams(..., static_args=("rate",))`. To change the ratio during '
            "training, rebuild the optimizer. The new optimizer can reuse the existing state."
        )
    rates = [float(r) for r in jax.tree.leaves(jax.tree.broadcast(rate, tree))]
    for r in rates:
        if not 1.0 <= r < math.inf:
            raise ValueError(
                f"the compression ratio `rate` must be at least 1 and finite, got {r}. For "
                "example, 100 means 100x compression, and 1 disables compression."
            )
    if dense is None:
        # By default, small arrays are not compressed, unless that leaves nothing to compress, or
        # the user has chosen ratios array by array.
        is_small = [math.prod(jnp.shape(x)) < SMALL for x in jax.tree.leaves(tree)]
        is_one_ratio = jax.tree_util.all_leaves([rate])
        if all(is_small) or not is_one_ratio:
            return rates
        dense = jax.tree.structure(tree).unflatten(is_small)
    dense_mask = jax.tree.broadcast(_evaluate_option(dense, tree), tree)
    dense_flags = jax.tree.leaves(dense_mask)
    return [1.0 if is_dense else r for r, is_dense in zip(rates, dense_flags, strict=True)]


def compressed[Item](items: list[Item], rates: list[float]) -> tuple[list[Item], list[float]]:
    """Returns the items whose compression ratio is above 1, and their ratios."""
    kept = [(x, r) for x, r in zip(items, rates, strict=True) if r > 1]
    return [x for x, _ in kept], [r for _, r in kept]


def uncompressed[Item](items: list[Item], rates: list[float]) -> list[Item]:
    """Returns the items whose compression ratio is 1."""
    return [x for x, r in zip(items, rates, strict=True) if r == 1]


def interleave[Item](
    compressed_items: Iterable[Item], uncompressed_items: Iterable[Item], rates: list[float]
) -> list[Item]:
    """Restores the original order of items that `compressed` and `uncompressed` have separated."""
    from_compressed, from_uncompressed = iter(compressed_items), iter(uncompressed_items)
    return [next(from_compressed if rate > 1 else from_uncompressed) for rate in rates]


def _evaluate_option(option: Any, params: optax.Params) -> Any:
    """Calls an option that is a function of the parameters; returns any other option unchanged."""
    # An Equinox module is callable too, but it is a pytree whose leaves are not.
    is_function = callable(option) and all(map(callable, jax.tree.leaves(option)))
    return option(params) if is_function else option
