"""Whisper as pure functions of its checkpoint on the Hugging Face hub.

Parameters are the tensors of the checkpoint by their names, without the prefix ``model.``, in any
floating-point type; sizes follow from their shapes.  Every function runs batched on any platform,
and takes quantized parameters through `deployed`.  A linear layer with ``lora_A`` ``[rank, in]``
and ``lora_B`` ``[out, rank]`` beside its ``weight`` W multiplies by W + B A.

References:
    A. Radford et al., "Robust Speech Recognition via Large-Scale Weak Supervision", 2022,
        arXiv:2212.04356.
    E. Hu et al., "LoRA: Low-Rank Adaptation of Large Language Models", 2021, arXiv:2106.09685.
"""

import functools
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from ...core.jax_tools.accelerators import unfused
from ...core.layers.attention import attend
from .whisper_constants import EPSILON, HEAD
from .whisper_encoder import DENSE, NORMS, encoder_layers

Params = Mapping[str, Any]
KeysValues = list[list[jax.Array]]
"""Keys and values of each decoder layer, ``[batch, heads, positions, 64]``."""


class Decoded(NamedTuple):
    """The decoder's output for some tokens, and its cache with these tokens added."""

    logits: jax.Array  # [batch, tokens, vocabulary], of the next token
    cache: KeysValues
    queries: jax.Array  # [batch, tokens, layers, heads, 64] of cross-attention, for word times


def apply(params: Params, features: jax.Array, tokens: jax.Array) -> jax.Array:
    """Logits ``[batch, length, vocabulary]`` of the token after each of `tokens`.

    Args:
        params: the checkpoint.
        features: ``[batch, frames, filters]``, see `features.whisper_mel.window`.
        tokens: ``[batch, length]``.
    """
    positions = jnp.broadcast_to(jnp.arange(tokens.shape[1]), tokens.shape)
    return apply_packed(params, features, tokens, positions)


def apply_packed(
    params: Params, features: jax.Array, tokens: jax.Array, positions: jax.Array
) -> jax.Array:
    """Logits of the next tokens, for rows of `tokens` that hold several texts one after another.

    `positions` ``[batch, length]`` starts at 0 for each text; a token sees only its own text.
    """
    index = jnp.arange(tokens.shape[1])
    back = (index[:, None] - index[None])[None]
    visible = (back >= 0) & (back <= positions[:, :, None])
    memory = remember(params, encode(params, features))
    cache = empty_cache(params, len(tokens), tokens.shape[1])
    return decode(params, tokens, positions, cache, visible, memory).logits


def encode(params: Params, features: jax.Array, dtype: DTypeLike = jnp.float32) -> jax.Array:
    """``[batch, frames, filters] -> [batch, frames / 2, size]``, for up to 3,000 frames.

    `dtype` is that of attention's keys and values.
    """
    x = _gelu(_convolve(params, "encoder.conv1", features, stride=1))
    x = _gelu(_convolve(params, "encoder.conv2", x, stride=2))
    x += params["encoder.embed_positions.weight"][None, : x.shape[1]].astype(x.dtype)

    def named(ours: str) -> str:
        part, _, layer = ours.rpartition("_")
        return (
            f"encoder.layers.{int(layer) - 1}.{(DENSE | NORMS)[part]}"
            if part
            else "encoder.layer_norm"
        )

    def attend_all(query: jax.Array, *others: jax.Array) -> jax.Array:
        visible = jnp.ones((1, query.shape[1]), bool)
        return attend(_heads(query), *(_heads(x).astype(dtype) for x in others), visible)

    return encoder_layers(
        x,
        _count_layers(params, "encoder"),
        dense=lambda name, x: _dense(params, named(name), x),
        norm=lambda name, x: _norm(params, named(name), x),
        attend=attend_all,
        gelu=_gelu,
    )


def remember(params: Params, encoded: jax.Array, dtype: DTypeLike = jnp.float32) -> KeysValues:
    """The keys and values of the encoder's output for each decoder layer's cross-attention."""
    return [
        _keys_values(params, f"decoder.layers.{layer}.encoder_attn", encoded, dtype)
        for layer in range(_count_layers(params, "decoder"))
    ]


def empty_cache(
    params: Params, batch: int, length: int, dtype: DTypeLike = jnp.float32
) -> KeysValues:
    """Zero keys and values for the decoder's self-attention, with room for `length` tokens."""
    shape = batch, params["decoder.layer_norm.bias"].size // HEAD, length, HEAD
    return [
        [jnp.zeros(shape, dtype) for _ in "kv"] for _ in range(_count_layers(params, "decoder"))
    ]


def decode(
    params: Params,
    tokens: jax.Array,
    positions: jax.Array,
    cache: KeysValues,
    visible: jax.Array,
    memory: KeysValues,
    audible: jax.Array | None = None,
    start: jax.Array | int = 0,
) -> Decoded:
    """Runs the decoder on further tokens: of one text, or one for each hypothesis of a beam.

    Args:
        params: the checkpoint.
        tokens: ``[batch, tokens]``.
        positions: ``[batch, tokens]``, of each in its text.
        cache: of earlier tokens.
        visible: ``[batch, tokens, cache length]`` bool: each token itself and those before it.
        memory: see `remember`.
        audible: ``[batch, 1, frames]`` bool, the part of `memory` that counts; all by default.
        start: where in the cache these tokens go.
    """
    table = params["decoder.embed_tokens.weight"]
    x = table[tokens].astype(jnp.float32) + params["decoder.embed_positions.weight"][positions]
    audible = jnp.ones((1, memory[0][0].shape[2]), bool) if audible is None else audible
    write = functools.partial(jax.lax.dynamic_update_slice_in_dim, start_index=start, axis=2)
    written, queries = [], []
    for layer, (cached, audio) in enumerate(zip(cache, memory, strict=True)):
        name = f"decoder.layers.{layer}"
        normed = _norm(params, f"{name}.self_attn_layer_norm", x)
        new = _keys_values(params, f"{name}.self_attn", normed, cached[0].dtype)
        written.append([*map(write, cached, new)])
        query = _heads(_dense(params, f"{name}.self_attn.q_proj", normed))
        mixed = attend(query, *written[-1], visible, heads_first=True)
        x += _dense(params, f"{name}.self_attn.out_proj", mixed)
        normed = _norm(params, f"{name}.encoder_attn_layer_norm", x)
        queries.append(_heads(_dense(params, f"{name}.encoder_attn.q_proj", normed)))
        mixed = attend(queries[-1], *audio, audible, heads_first=True)
        x += _dense(params, f"{name}.encoder_attn.out_proj", mixed)
        wide = _dense(params, f"{name}.fc1", _norm(params, f"{name}.final_layer_norm", x))
        x += _dense(params, f"{name}.fc2", _gelu(wide))
    output = params.get("proj_out.weight", table)
    logits = _norm(params, "decoder.layer_norm", x) @ output.astype(x.dtype).T
    return Decoded(logits, written, jnp.stack(queries, axis=2))


def _count_layers(params: Params, part: str) -> int:
    """The number of layers of `part`, "encoder" or "decoder"."""
    return sum(name.startswith(part) and name.endswith("fc1.bias") for name in params)


def _keys_values(params: Params, name: str, x: jax.Array, dtype: DTypeLike) -> list[jax.Array]:
    """Keys and values ``[batch, heads, positions, 64]`` of the attention layer `name`."""
    both = (_dense(params, f"{name}.{part}_proj", x) for part in "kv")
    return [_heads(projected).swapaxes(1, 2).astype(dtype) for projected in both]


def _heads(x: jax.Array) -> jax.Array:
    """Splits the last axis into attention heads, ``[..., size] -> [..., heads, 64]``."""
    return x.reshape(*x.shape[:-1], -1, HEAD)


def _dense(params: Params, name: str, x: jax.Array) -> jax.Array:
    """The linear layer `name` on ``[batch, positions, in]``, with its LoRA adapter, if any."""
    rows = x.reshape(-1, x.shape[-1])  # XLA takes twice as long to sum a gradient over two axes
    y = rows @ params[f"{name}.weight"].astype(x.dtype).T
    if f"{name}.lora_A" in params:
        y += unfused(rows @ params[f"{name}.lora_A"].T @ params[f"{name}.lora_B"].T)
    y = y.reshape(*x.shape[:-1], -1)
    return y + params[f"{name}.bias"][None, None] if f"{name}.bias" in params else y


def _convolve(params: Params, name: str, x: jax.Array, stride: int) -> jax.Array:
    """The checkpoint's convolution `name` over time, with its bias and a frame of zero padding.

    Maps ``[batch, frames, in]`` to ``[batch, frames / stride, out]``. The weight has PyTorch's
    layout, ``[out, in, 3]``.
    """
    weight = params[f"{name}.weight"].astype(x.dtype)
    y = jax.lax.conv_general_dilated(
        x, weight, (stride,), [(1, 1)], dimension_numbers=("NWC", "OIW", "NWC")
    )
    return y + params[f"{name}.bias"][None, None]


def _norm(params: Params, name: str, x: jax.Array) -> jax.Array:
    """The checkpoint's layer normalization `name`, on the last axis of ``[batch, time, size]``."""
    x -= x.mean(-1, keepdims=True)
    x *= jax.lax.rsqrt(jnp.mean(x**2, -1, keepdims=True) + EPSILON)
    return x * params[f"{name}.weight"][None, None] + params[f"{name}.bias"][None, None]


def _gelu(x: jax.Array) -> jax.Array:
    return x * (0.5 + 0.5 * jax.lax.erf(x * 0.5**0.5))
