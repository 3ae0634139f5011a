"""Quantized layers in plain JAX, from the papers' formulas, to stand in for gossamer's layers."""

import jax
import jax.numpy as jnp
from jax.lax import stop_gradient


def round_through(x):
    return x + stop_gradient(jnp.round(x) - x)


def fake_quantize(quantizer, clips, x):
    """Returns x_hat, with the gradients of PACT or PACT+; `quantizer` gives only settings."""
    if quantizer is None:
        return x
    clips = {name: clip.reshape(-1, *[1] * (x.ndim - 1)) for name, clip in clips.items()}
    if "clip_low" in clips:
        low, high = jnp.minimum(clips["clip_low"], 0), jnp.maximum(clips["clip_high"], 0)
        # After a dead ReLU, calibration finds no range at all.
        scale = jnp.maximum((high - low) / (2**quantizer.bits - 1), 1e-12)
        lowest = round_through(low / scale)
        highest, has_residual = lowest + 2**quantizer.bits - 1, quantizer.residual
    else:
        highest = 2 ** (quantizer.bits - 1) - 1
        gradient = getattr(quantizer, "gradient", "none")
        clip = clips["clip"] if clips else quantizer.clip
        scale = (stop_gradient(clip) if gradient == "none" else clip) / highest
        lowest, has_residual = -highest, gradient == "residual"
    steps = x / scale
    rounded = scale * round_through(steps)
    inside = rounded if has_residual else x + stop_gradient(rounded - x)
    return jnp.where(
        steps <= lowest, scale * lowest, jnp.where(steps >= highest, scale * highest, inside)
    )


def lstm(params, inputs, paddings, quantize_hidden):
    """Returns the hidden states ``[directions, batch, time, size]``, zero at padded frames."""
    directions, size, _ = params["recurrent"].shape

    def by_direction(x):  # [batch, time, ...] -> [time, directions, batch, ...]
        x = x.swapaxes(0, 1)
        return jnp.stack([x, x[::-1]][:directions], axis=1)

    def step(state, frame):
        (hidden, cell), (x, is_padded) = state, frame
        gates = x @ params["kernel"] + quantize_hidden(hidden) @ params["recurrent"]
        entry, forget, candidate, leave = jnp.split(gates + params["bias"][:, None], 4, axis=-1)
        cell = jax.nn.sigmoid(forget) * cell + jax.nn.sigmoid(entry) * jnp.tanh(candidate)
        hidden = jax.nn.sigmoid(leave) * jnp.tanh(cell)
        # The backward direction meets the padding first, and keeps its zero state there.
        hidden, cell = hidden * (1 - is_padded), cell * (1 - is_padded)
        return (hidden, cell), hidden

    zeros = jnp.zeros((directions, len(inputs), size))
    frames = by_direction(inputs), by_direction(paddings[..., None])
    hidden = jax.lax.scan(step, (zeros, zeros), frames)[1].transpose(1, 2, 0, 3)
    return hidden.at[1:].set(hidden[1:, :, ::-1])


def convolution(layer, params, x):
    padding = layer.kernel_size // 2 if layer.padding is None else layer.padding
    y = jax.lax.conv_general_dilated(
        x,
        params["kernel"],
        (layer.stride,) * 2,
        [(padding, padding)] * 2,
        dimension_numbers=("NHWC", "HWIO", "NHWC"),
        feature_group_count=layer.groups,
    )
    return y + params["bias"][None, None, None] if layer.bias else y


def dense(params, x):
    return x @ params["kernel"] + jax.lax.broadcast_to_rank(params["bias"], x.ndim)
