"""Warns of weights whose values have a structure that the rotation does not keep.

The rotation mixes up to 128 inputs of a weight before it is rounded, so each of them gets the same
error. That suits dense weights. But zeros become as large as the error, and so do the weights of
an input that are small because its unit is.

A checkpoint does not show how it was rounded. So such weights are rounded like others, and named.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from ...guards import user_warnings
from .._stepped import Stepped
from . import constants, recipes
from .trainable import Recipe

# Four bits leave an error of about a tenth of the typical weight. For an input whose weights are
# 30 times smaller, that is three times their size.
_MAX_UNEVENNESS = 30
_MIN_OUTPUTS = 8  # with fewer, all weights of an input are that small by chance


def warn_of_losses(weights: Mapping[str, tuple[Any, Recipe]]) -> set[str]:
    """Warns of those among some weights and their recipes that are spoiled; returns their names."""
    with_zeros, uneven = [], []
    for name, (value, recipe) in weights.items():
        if not isinstance(recipe.quantizer, Stepped) or not constants.is_at_hand(value):
            continue
        matrices = recipe.layout.arrange(np.asarray(value, np.float32))  # [..., in, out]
        if _has_pattern_of_zeros(matrices):
            with_zeros.append(name)
        elif _has_uneven_inputs(matrices):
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
            f"Some inputs of {recipes.abridge(uneven)} have weights {_MAX_UNEVENNESS} times "
            "smaller than the rest, or smaller still. If those input features are correspondingly "
            "larger, their quantization error will swamp the other features. Normalize the inputs, "
            "or add the weight to `keep` to leave it in float."
        )
    return {*with_zeros, *uneven}


def _has_pattern_of_zeros(matrices: np.ndarray) -> bool:
    nonzeros = np.count_nonzero(matrices, axis=-2)  # of each output
    # An output of zeros stays one, and one with a single weight is initialized as an identity.
    nonzeros = nonzeros[nonzeros > 0]
    if not nonzeros.size or nonzeros.max() == 1:
        return False
    return bool(1 - nonzeros.mean() / matrices.shape[-2] >= constants.MIN_SHARE_OF_ZEROS)


def _has_uneven_inputs(matrices: np.ndarray) -> bool:
    if matrices.shape[-1] < _MIN_OUTPUTS or not np.isfinite(matrices).all():
        return False
    energies = np.square(matrices).mean(-1)  # of each input
    is_small = energies * _MAX_UNEVENNESS**2 < energies.mean(-1, keepdims=True)
    return bool(np.any(is_small & (energies > 0)))
