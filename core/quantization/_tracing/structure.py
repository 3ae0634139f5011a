"""Warns of weights whose values have a structure that the rotation does not keep.

The Hadamard rotation mixes up to 128 inputs of a weight before it is quantized, so each of them
gets the same error. That suits dense weights. But zeros become as large as the error.

`zeros` exempts the patterns that have a meaning, if it sees them before training. Other weights
with many zeros are rotated like dense ones, and named in a warning.

Terms:

    recipe   how one weight is quantized: its quantizer, its layout and its input quantizer
    layout   the arrangement of a parameter as a stack of matrices; `Layout.matrices` is their shape
             ``[..., in, out]``
    balance  to rescale, before the rotation, the inputs whose weights are tiny
    at hand  readable by this process: no tracer, and with only local shards
"""

from collections.abc import Collection, Mapping
from typing import Any

import jax.numpy as jnp
import numpy as np

from ...guards import user_warnings
from ..formats._stepped import Stepped
from . import constants, recipes, rotation
from .trainable import Recipe


def warn_of_losses(weights: Mapping[str, tuple[Any, Recipe]], joined: Collection[str]) -> set[str]:
    """Warns of weights that quantization harms in two particular ways; returns their names.

    The rotation turns a weight's exact zeros into noise. And where training rescaled the inputs of
    each shard separately, the full weight gets other factors, and so other quantized values.

    Args:
        weights: the float values and the recipe of each weight, by name.
        joined: the names of the full weights that were trained in shards of their outputs.
    """
    with_zeros, uneven = [], []
    for name, (value, recipe) in weights.items():
        # Only `Stepped` quantizers rotate and rescale, and only concrete, local arrays can be read.
        if not isinstance(recipe.quantizer, Stepped) or not constants.is_at_hand(value):
            continue
        matrices = recipe.layout.arrange(np.asarray(value, np.float32))  # [..., in, out]
        if recipe.rotates and _has_pattern_of_zeros(matrices):
            with_zeros.append(name)
        elif name in joined and recipe.balances_inputs and _has_uneven_inputs(matrices):
            uneven.append(name)
    if with_zeros:
        user_warnings.warn(
            "This policy rotates weights before quantizing them, which does not preserve the zeros "
            f"of {recipes.abridge(with_zeros)}. If exact zeros matter, as in a causal matrix or a "
            "filter bank, add the weight to `keep` to leave it in float, or use the `q4_0()` "
            "policy, which applies no rotation."
        )
    if uneven:
        user_warnings.warn(
            f"Some inputs of {recipes.abridge(uneven)} have tiny weights, which each shard has "
            "rescaled by itself. The whole weight is rescaled as one, so its quantization error "
            "differs from that in training. To avoid this, apply `quantize` to the function that "
            "contains the `shard_map`."
        )
    return {*with_zeros, *uneven}


def _has_pattern_of_zeros(matrices: np.ndarray) -> bool:
    """Whether the nonzero columns of matrices ``[..., in, out]`` contain many exact zeros."""
    nonzeros = np.count_nonzero(matrices, axis=-2)  # of each output
    nonzeros = nonzeros[nonzeros > 0]  # An all-zero column stays zero under the rotation.
    # At most one weight per output is an identity initializer, whose zeros training fills anyway.
    if not nonzeros.size or nonzeros.max() == 1:
        return False
    share_of_zeros = 1 - nonzeros.mean() / matrices.shape[-2]
    return bool(share_of_zeros >= constants.MIN_SHARE_OF_ZEROS)


def _has_uneven_inputs(matrices: np.ndarray) -> bool:
    """Whether some input has such tiny weights that `find_input_factors` would rescale it."""
    return bool((rotation.find_input_factors(jnp.asarray(matrices)) != 1).any())
