"""The Transformer layers of Whisper's encoder, for arrays and layers of any kind; without JAX.

Whisper itself, the acoustic model that is trained from it, and that model in NumPy all run this.
"""

from collections.abc import Callable
from typing import Any

DENSE = {  # from our name of a layer's part to its name in the checkpoint
    "query": "self_attn.q_proj",
    "key": "self_attn.k_proj",
    "value": "self_attn.v_proj",
    "mixture": "self_attn.out_proj",
    "expand": "fc1",
    "contract": "fc2",
}
NORMS = {"attention_norm": "self_attn_layer_norm", "feed_forward_norm": "final_layer_norm"}


def encoder_layers[Array: Any](
    x: Array,
    number: int,
    *,
    dense: Callable[[str, Array], Array],
    norm: Callable[[str, Array], Array],
    attend: Callable[[Array, Array, Array], Array],
    gelu: Callable[[Array], Array],
    drop: Callable[[Array], Array] = lambda x: x,
) -> Array:
    """Pre-norm layers of self-attention and a feed-forward network, and the last normalization.

    Args:
        x: ``[..., frames, size]``, with positions added.
        number: of layers.
        dense: applies the linear layer of a name: one of `DENSE` with its number, as "query_1".
        norm: applies the layer normalization of a name: one of `NORMS` with its number, or "norm".
        attend: self-attention, given queries, keys and values ``[..., frames, size]``.
        gelu: the activation.
        drop: dropout.
    """
    for layer in range(1, number + 1):
        normed = norm(f"attention_norm_{layer}", x)
        query, key, value = (dense(f"{name}_{layer}", normed) for name in ("query", "key", "value"))
        x = x + drop(dense(f"mixture_{layer}", attend(query, key, value)))
        wide = gelu(dense(f"expand_{layer}", norm(f"feed_forward_norm_{layer}", x)))
        x = x + drop(dense(f"contract_{layer}", wide))
    return norm("norm", x)
