"""Parakeet, NVIDIA's transducer, as pure functions of its checkpoint on the Hugging Face hub.

    features --subsample--> 80 ms frames --conformer blocks--> --project--> encoded
    tokens --table--> --LSTM layers--> --linear--> predicted
    logits = linear(relu(encoded + predicted))       of the tokens, and then of the durations

Parameters are the tensors of the checkpoint by their names, as transformers' `ParakeetForTDT` and
`ParakeetForRNNT` save them; sizes follow from their shapes. Every function runs batched on any
platform, and takes quantized parameters through `deployed`. A linear layer, or the input matrix of
an LSTM, multiplies by W + B A if it has ``lora_A`` ``[rank, in]`` and ``lora_B`` ``[out, rank]``.

References:
    D. Rekesh et al., "Fast Conformer with Linearly Scalable Attention for Efficient Speech
        Recognition", 2023, arXiv:2305.05084.
    H. Xu et al., "Efficient Sequence Transduction by Jointly Predicting Tokens and Durations",
        2023, arXiv:2304.06795.
"""

import math
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ....core import depthwise
from ....core.jax_tools.accelerators import unfused
from ....core.layers.attention import attend_relative
from ....core.layers.recurrence import LSTMState, lstm_scan

Params = Mapping[str, Any]
State = list[LSTMState]  # of each layer of the predictor, both parts [batch, size]

SUBSAMPLING = 8  # frames of features for each frame of the encoder: three convolutions of stride 2
_EPSILON = 1e-5  # of layer and batch normalization, PyTorch's default
_LONGEST_WAVELENGTH = 10_000  # of the sinusoids that encode distances, in frames over 2 pi


def encode(
    params: Params,
    features: jax.Array,
    lengths: jax.Array,
    *,
    scales_input: bool = False,
    max_frames: int | None = None,
) -> tuple[jax.Array, jax.Array]:
    """Runs the whole encoder.

    Args:
        params: the checkpoint.
        features: ``[batch, feature frames, filters]``, see `mel`.
        lengths: ``[batch]``, the frames of features before the padding.
        scales_input: the checkpoint's setting `scale_input`.
        max_frames: for how many frames distances are encoded, at least those of the result. It
            changes no result, but decides which distances a calibration sees.

    Returns:
        The joiner's inputs ``[batch, frames, joiner size]``, and ``[batch, frames]`` bool, which
        frames are no padding.
    """
    x, valid = subsample(params, features, lengths, scales_input=scales_input)
    for block in split_blocks(params):
        x = apply_block(block, x, valid, encode_distances(block, max_frames or x.shape[1]))
    return project(params, x), valid


def subsample(
    params: Params, features: jax.Array, lengths: jax.Array, *, scales_input: bool = False
) -> tuple[jax.Array, jax.Array]:
    """Returns the first block's input ``[batch, frames, size]``, and which frames are valid.

    The features are an image of time by frequency, which three convolutions halve on both axes.
    """
    name = "encoder.subsampling.layers"

    def clear_padding(x: jax.Array, lengths: jax.Array) -> jax.Array:
        return jnp.where(_is_valid(lengths, x.shape[1])[:, :, None, None], x, 0)

    # [batch, time, bins, channels]
    x = _convolve(params, f"{name}.0", features[..., None], stride=2)
    lengths = (lengths + 1) // 2
    x = clear_padding(jax.nn.relu(x), lengths)
    for filtering, pointwise in ((2, 3), (5, 6)):  # their places among PyTorch's modules
        x = _convolve(params, f"{name}.{filtering}", x, stride=2)
        x = _dense(params, f"{name}.{pointwise}", x)
        lengths = (lengths + 1) // 2
        x = clear_padding(jax.nn.relu(x), lengths)

    # [batch, frames, channels * bins], in the order in which PyTorch flattens them.
    by_channel = x.swapaxes(2, 3).reshape(*x.shape[:2], -1)
    x = _dense(params, "encoder.subsampling.linear", by_channel)
    return x * math.sqrt(x.shape[-1]) if scales_input else x, _is_valid(lengths, x.shape[1])


def split_blocks(params: Params) -> list[dict[str, Any]]:
    """Returns the parameters of each conformer block, by their names within the block."""
    number = sum(name.endswith("norm_out.bias") for name in params)
    prefixes = [f"encoder.layers.{layer}." for layer in range(number)]
    return [
        {name.removeprefix(prefix): x for name, x in params.items() if name.startswith(prefix)}
        for prefix in prefixes
    ]


def encode_distances(block: Params, max_frames: int) -> jax.Array:
    """Returns a block's keys of distances, ``[2 max_frames - 1, size]``, for all recordings.

    Row r is the key of a frame that lies ``r - (max_frames - 1)`` frames after the query.
    """
    size = block["self_attn.relative_k_proj.weight"].shape[1]
    frequencies = _LONGEST_WAVELENGTH ** (-np.arange(0, size, 2, dtype=np.float32) / size)
    angles = jnp.outer(jnp.arange(max_frames - 1, -max_frames, -1), frequencies)
    # Sines and cosines alternate along the last axis.
    sinusoids = jnp.stack([jnp.sin(angles), jnp.cos(angles)], axis=-1).reshape(-1, size)
    return _dense(block, "self_attn.relative_k_proj", sinusoids)


def apply_block(
    block: Params, x: jax.Array, valid: jax.Array, distance_keys: jax.Array
) -> jax.Array:
    """Applies a conformer block to ``[batch, frames, size]``, and zeroes the padded frames.

    Args:
        block: from `split_blocks`.
        x: the frames.
        valid: ``[batch, frames]`` bool, which frames are no padding.
        distance_keys: from `encode_distances`, for at least as many frames.
    """

    def norm(name: str, x: jax.Array) -> jax.Array:
        return _clear(_layer_norm(block, name, x), valid)

    def feed_forward(name: str, x: jax.Array) -> jax.Array:
        wide = _dense(block, f"{name}.linear1", norm(f"norm_{name}", x))
        return _dense(block, f"{name}.linear2", jax.nn.silu(wide))

    # The conformer has half a feed-forward step on each side of attention and convolution.
    x += 0.5 * feed_forward("feed_forward1", x)
    x += _attend(block, norm("norm_self_att", x), valid, distance_keys)
    x += _mix_neighbors(block, norm("norm_conv", x), valid)
    x += 0.5 * feed_forward("feed_forward2", x)
    return norm("norm_out", x)


def project(params: Params, x: jax.Array) -> jax.Array:
    """Returns the last block's output as the joiner takes it, ``[batch, frames, joiner size]``."""
    return _dense(params, "encoder_projector", x)


def initial_state(params: Params, batch: int) -> State:
    """Returns the predictor's state before the first token, which is the blank."""
    zeros = jnp.zeros((batch, params["decoder.embedding.weight"].shape[1]), jnp.float32)
    return [(zeros, zeros) for name in params if name.startswith("decoder.lstm.bias_ih")]


def predict(params: Params, tokens: jax.Array, state: State) -> tuple[jax.Array, State]:
    """Returns the joiner's inputs ``[batch, length, size]`` after each token, and the state."""
    x = params["decoder.embedding.weight"][tokens.T].astype(jnp.float32)  # time comes first
    states = []
    for layer, before in enumerate(state):
        weight, bias, recurrent, recurrent_bias = (
            params[f"decoder.lstm.{kind}_l{layer}"].astype(x.dtype)
            for kind in ("weight_ih", "bias_ih", "weight_hh", "bias_hh")
        )
        # [length, batch, 4 * size]: the inputs of all steps are one product, outside the scan.
        projected = _add_adapter(params, f"decoder.lstm.weight_ih_l{layer}", x, x @ weight.T)
        projected += _along_last(bias + recurrent_bias, x)
        x, after = lstm_scan(projected, recurrent.T, before, {})
        states.append(after)
    return _dense(params, "decoder.decoder_projector", x).swapaxes(0, 1), states


def join(params: Params, encoded: jax.Array, predicted: jax.Array) -> jax.Array:
    """Returns logits ``[..., tokens + durations]`` of broadcastable arrays ``[..., size]``."""
    return _dense(params, "joint.head", jax.nn.relu(encoded + predicted))


def _attend(block: Params, x: jax.Array, valid: jax.Array, distance_keys: jax.Array) -> jax.Array:
    """Applies self-attention whose scores have a term for the content, and one for the distance."""
    heads = block["self_attn.bias_u"].shape  # their number and their size
    # [batch, frames, heads, head size] each.
    query, key, value = (
        _dense(block, f"self_attn.{part}_proj", x).reshape(*x.shape[:2], *heads) for part in "qkv"
    )
    content_query = query + block["self_attn.bias_u"][None, None]
    distance_query = query + block["self_attn.bias_v"][None, None]
    mixed = attend_relative(
        content_query, key, value, valid[:, None], distance_query, distance_keys.reshape(-1, *heads)
    )
    return _dense(block, "self_attn.o_proj", _clear(mixed, valid))


def _mix_neighbors(block: Params, x: jax.Array, valid: jax.Array) -> jax.Array:
    """Applies the convolution module: a gate, a filter in time for each channel, a dense layer."""
    gated = _clear(jax.nn.glu(_dense(block, "conv.pointwise_conv1", x)), valid)
    filtered = _convolve(block, "conv.depthwise_conv", gated, stride=1)
    # Batch normalization, always with the checkpoint's statistics.
    mean, variance = (
        _along_last(block[f"conv.norm.running_{name}"], x) for name in ("mean", "var")
    )
    normalized = _affine(block, "conv.norm", (filtered - mean) * jax.lax.rsqrt(variance + _EPSILON))
    return _dense(block, "conv.pointwise_conv2", _clear(jax.nn.silu(normalized), valid))


def _convolve(params: Params, name: str, x: jax.Array, stride: int) -> jax.Array:
    """Convolves ``[batch, ..., channels]`` so that each output sees a single channel.

    The weight has PyTorch's layout, ``[out, 1, ...]``, and an odd number of taps on each axis.
    """
    weight = params[f"{name}.weight"].astype(x.dtype)
    axes = "HW"[: x.ndim - 2]
    y = depthwise.convolve(
        x,
        weight,
        window_strides=(stride,) * len(axes),
        padding=[(taps // 2, taps // 2) for taps in weight.shape[2:]],
        dimension_numbers=(f"N{axes}C", f"OI{axes}", f"N{axes}C"),
        feature_group_count=x.shape[-1],
    )
    return _add_bias(params, name, y)


def _dense(params: Params, name: str, x: jax.Array) -> jax.Array:
    """Applies a linear layer, or a convolution of one tap, on the last axis."""
    weight = params[f"{name}.weight"].astype(x.dtype)
    rows = x.reshape(-1, x.shape[-1])
    y = _add_adapter(params, name, rows, rows @ weight.reshape(len(weight), -1).T)
    return _add_bias(params, name, y.reshape(*x.shape[:-1], -1))


def _add_adapter(params: Params, name: str, x: jax.Array, product: jax.Array) -> jax.Array:
    """Adds x A^T B^T to the product of a layer that has a low-rank adapter."""
    if f"{name}.lora_A" not in params:
        return product
    return product + unfused(x @ params[f"{name}.lora_A"].T @ params[f"{name}.lora_B"].T)


def _layer_norm(params: Params, name: str, x: jax.Array) -> jax.Array:
    centered = x - x.mean(-1, keepdims=True)
    variance = jnp.mean(centered**2, -1, keepdims=True)
    return _affine(params, name, centered * jax.lax.rsqrt(variance + _EPSILON))


def _affine(params: Params, name: str, x: jax.Array) -> jax.Array:
    return _add_bias(params, name, x * _along_last(params[f"{name}.weight"], x))


def _add_bias(params: Params, name: str, x: jax.Array) -> jax.Array:
    return x + _along_last(params[f"{name}.bias"], x) if f"{name}.bias" in params else x


def _along_last(vector: jax.Array, x: jax.Array) -> jax.Array:
    """Reshapes a vector to as many axes as `x` has, lying along the last one."""
    return vector.astype(x.dtype).reshape(*[1] * (x.ndim - 1), -1)


def _is_valid(lengths: jax.Array, frames: int) -> jax.Array:
    return jnp.arange(frames)[None] < lengths[:, None]


def _clear(x: jax.Array, valid: jax.Array) -> jax.Array:
    """Zeroes padded frames: no filter may see them, and native products skip such padding."""
    return jnp.where(valid[..., None], x, 0)
