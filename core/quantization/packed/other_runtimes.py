"""Hands out trained weights as the codes and scales that another runtime stores."""

from typing import Any

import jax

from ...jax_tools.trees import join, named_leaves
from .._tracing.traced import is_weight
from ..scaled_weights import as_scaled, share_global_scales
from .packing import check_has_quantized_weights, check_is_finite, collect_trained_weights


def quantized_weights(model: Any, params: Any = None) -> Any:
    """Returns a model's quantized values and scales, for export to another runtime.

    Args:
        model: the result of `quantize` or `straight_through`, with the `int4`, `mxfp4`, `nvfp4` or
            `q4_0` policy; or the result of `quantize_pretrained` with one of them.
        params: the trained variables, or the optimizer state for `straight_through`. Omit it for an
            NNX or Equinox module, which stores its weights itself, and for a `PretrainedNetwork`.

    Returns:
        The parameter pytree, with a `ScaledWeight` in place of each quantized weight. For an NNX or
        Equinox module, a dictionary keyed by parameter path.

    Example:
        >>> import flax.linen as nn
        >>> model, x = gossamer.quantize(nn.Dense(32), gossamer.int4()), jnp.ones((2, 256))
        >>> variables = model.init(jax.random.key(0), x)  # train them as usual
        >>> kernel = gossamer.quantized_weights(model, variables)["params"]["kernel"]
        >>> kernel.values.shape, kernel.scales.shape
        ((32, 256), (32, 2))
    """
    _, params = collect_trained_weights(model, params, None)
    check_has_quantized_weights(params)
    for name, weight in named_leaves(params, is_weight):
        if is_weight(weight):
            check_is_finite(weight, name)

    def convert(path: Any, leaf: Any) -> Any:
        return as_scaled(leaf, join(path)) if is_weight(leaf) else leaf

    # For `nvfp4`, the matrices that vLLM may fuse first get a common global scale.
    return jax.tree.map_with_path(convert, share_global_scales(params), is_leaf=is_weight)
