"""Unidirectional and bidirectional LSTM layers over padded batches.

The input projection ``x W_x + b`` is one matmul for all frames and directions, outside the
recurrence (`core.layers.recurrence`).

Inputs, weights and hidden states are each a `Tensor`: a float array, or `Quantized` codes with a
scale. The sites include "input" and "hidden". The hidden state is quantized once, when it is
produced: the recursion and the next layer see the same codes, if the policy `shares_codes`.

References:
    Wan et al., Regularization of neural networks using DropConnect, 2013 (here on the recurrent
    weights).
"""

from collections.abc import Callable

import flax.linen as nn
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from ...core.kernels.matmul.layout import PackedCodes
from ...core.layers.mixed_precision import add_bias, cast, multiply, widen
from ...core.layers.recurrence import LSTMState, run_lstm
from ...core.layers.recurrent_quantization import quantize_frames
from ...core.quantization.in_layers.sites import (
    calibrate_site,
    check_weight,
    quantize_site,
    site_name,
    site_quantizer,
)
from ...core.quantization.policy import Policy
from ...core.quantization.quantizer import Params, Quantizer
from ...core.quantization.tensor import Quantized, Tensor, map_codes, select
from .bound_aware import shares_codes
from .layers import dropout, zero_padding


class LSTM(nn.Module):
    """One LSTM layer over a padded batch.

    Attributes:
        size: cells per direction.
        bidirectional: also run backward over the valid frames, exactly, whatever the padding.
        dropconnect: probability of dropping each recurrent weight in training, drawn once per call.
        policy: rules for the sites "input" (unless codes come in) and "hidden".
        returns_codes: return hidden states as codes for the next layer, if "hidden" is quantized;
            the last layer of a stack returns float values.
        dtype: precision of the matmuls and the outputs; the gates and the state stay in float32.
    """

    size: int
    bidirectional: bool = False
    dropconnect: float = 0.0
    policy: Policy | None = None
    returns_codes: bool = False
    dtype: DTypeLike | None = None

    def setup(self):
        """See `flax.linen.Module.setup`."""
        self.directions = 2 if self.bidirectional else 1

    @nn.compact
    def __call__(
        self,
        inputs: Tensor,
        paddings: jax.Array | None = None,
        *,
        state: LSTMState | None = None,
        deterministic: bool = True,
    ) -> tuple[Tensor, LSTMState]:
        """Runs the layer.

        Args:
            inputs: ``[batch, time, features]``, float values or codes.
            paddings: ``[batch, time]``, 1 at padded frames (on the right); ``None`` means none.
            state: initial hidden and cell state ``[directions, batch, size]``; zeros by default.
            deterministic: turns DropConnect off; otherwise a ``dropout`` random key is needed.

        Returns:
            Outputs ``[batch, time, directions * size]``, zero at padded frames, and the state after
            the last frame of the array (meaningful when there is no padding), each ``[directions,
            batch, size]``.
        """
        batch, num_frames, num_features = inputs.shape
        kernel, recurrent, bias = self._parameters(num_features)
        recurrent = dropout(self, recurrent, self.dropconnect, deterministic=deterministic)
        if paddings is None:
            paddings = jnp.zeros((batch, num_frames))
        inputs = quantize_site(self, self.policy, "input", inputs)
        projected = _project(inputs, kernel, self.dtype, site_name(self, "kernel"))
        projected = add_bias(projected, bias, self.dtype)
        if state is None:
            zeros = jnp.zeros((self.directions, batch, self.size), projected.dtype)
            state = (zeros, zeros)
        state = widen(state[0]), widen(state[1])
        # The hidden state's quantizer and clipping thresholds; (None, {}) if it stays in float.
        quantizer, clips = site_quantizer(self, self.policy, "hidden", state[0])
        name = site_name(self, "recurrent")
        lengths = jnp.sum(paddings == 0, axis=1, dtype=jnp.int32)
        hidden, last = run_lstm(
            projected,
            recurrent,
            lengths,
            state,
            clips,
            quantizer,
            name=name,
            dtype=self.dtype,
            is_training=not deterministic,
        )
        # A quantizer expects one step's state [directions, batch, size]. Here each frame of each
        # recording is such a step, with a batch of 1.
        frames = hidden.reshape(-1, self.directions, 1, self.size)
        # Only in a calibration pass: records clipping thresholds for these hidden states.
        calibrate_site(self, self.policy, "hidden", _flatten_frames(frames))
        if quantizer is not None and self.returns_codes and shares_codes(self.policy):
            return _quantize_outputs(frames, quantizer, clips, paddings, hidden.shape), last
        return zero_padding(cast(_merge(hidden), self.dtype), paddings), last

    def step(self, inputs: Tensor, state: LSTMState) -> tuple[Tensor, LSTMState]:
        """Advances a unidirectional layer by one frame.

        Args:
            inputs: ``[batch, features]``.
            state: hidden and cell state, each ``[1, batch, size]``.

        Returns:
            The output ``[batch, size]`` and the next state.
        """
        # A sequence of one frame. `map_codes` reshapes a float array and a quantized one alike.
        outputs, state = self(map_codes(lambda x: x[:, None, :], inputs), state=state)
        return map_codes(lambda x: x[:, 0], outputs), state

    def _parameters(self, num_features: int) -> tuple[Tensor, Tensor, jax.Array]:
        """Input weights, recurrent weights and bias, each with a leading axis of directions."""

        def parameter(name: str, initializer: Callable, shape: tuple[int, ...]):
            value = self.param(name, initializer, (self.directions, *shape))
            # Raises if the policy quantizes this weight, but it has arrived in float.
            check_weight(self, self.policy, name, value)
            return value

        # `batch_axis` keeps the directions out of the fan-in. The 4 gates lie side by side.
        per_direction = nn.initializers.variance_scaling(
            1.0, "fan_in", "uniform", in_axis=-2, out_axis=-1, batch_axis=(0,)
        )
        orthogonal_gates = _per_gate(nn.initializers.orthogonal())
        return (
            parameter("kernel", per_direction, (num_features, 4 * self.size)),
            parameter("recurrent", orthogonal_gates, (self.size, 4 * self.size)),
            parameter("bias", _forget_bias, (4 * self.size,)),
        )


def _project(inputs: Tensor, kernel: Tensor, dtype: DTypeLike | None, name: str) -> jax.Array:
    """``x W_x`` for all frames and directions, ``[batch, time, directions, 4 size]``.

    `inputs` are ``[batch, time, in]`` and `kernel` ``[directions, in, 4 size]``, each float or
    quantized. The directions' matrices are put side by side, so that one matmul serves all; only
    bit-packed codes are multiplied direction by direction. `name` is the kernel's path.
    """
    directions, _, num_columns = kernel.shape
    if isinstance(kernel, Quantized) and isinstance(kernel.codes, PackedCodes):
        products = [
            multiply(inputs, select(kernel, i), dtype, name=name) for i in range(directions)
        ]
        return jnp.stack(products, axis=2)

    def side_by_side(matrices: jax.Array) -> jax.Array:
        """``[directions, in, columns] -> [in, directions * columns]``."""
        return jnp.moveaxis(matrices, 0, 1).reshape(-1, directions * num_columns)

    joined = map_codes(side_by_side, kernel)
    # Scales that differ by direction or column must be rearranged as their codes were.
    if isinstance(joined, Quantized) and joined.scale.ndim:
        scale = jnp.broadcast_to(joined.scale, (directions, joined.scale.shape[-2], num_columns))
        joined = joined.replace(joined.codes, side_by_side(scale))
    product = multiply(inputs, joined, dtype, name=name)
    return product.reshape(*inputs.shape[:2], directions, num_columns)


def _quantize_outputs(
    frames: jax.Array,
    quantizer: Quantizer,
    clips: Params,
    paddings: jax.Array,
    hidden_shape: tuple[int, ...],
) -> Quantized:
    """Quantizes the hidden states for the next layer, to the values that the recurrence has read.

    Args:
        frames: the float hidden states, ``[batch * time, directions, 1, size]``.
        quantizer: the one that the recurrence applied to them.
        clips: its clipping thresholds.
        paddings: ``[batch, time]``, 1 at padded frames.
        hidden_shape: ``(batch, time, directions, size)``.

    Returns:
        ``[batch, time, directions * size]``, zero at padded frames.
    """
    _, _, directions, _ = hidden_shape
    quantized = quantize_frames(quantizer, clips, frames)
    codes = _merge(quantized.codes.reshape(hidden_shape))
    codes = zero_padding(codes, paddings)
    scale = quantized.scale
    if scale.ndim > 0:  # one scale for each direction's part of the last axis
        scale = jnp.broadcast_to(scale.reshape(-1), (directions,))
    return quantized.replace(codes, scale)


def _merge(hidden: jax.Array) -> jax.Array:
    """``[batch, time, directions, size] -> [batch, time, directions * size]``."""
    return hidden.reshape(*hidden.shape[:2], -1)


def _flatten_frames(hidden: jax.Array) -> jax.Array:
    """``[time, directions, batch, size] -> [directions, time * batch, size]``."""
    directions, size = hidden.shape[1], hidden.shape[-1]
    return jnp.moveaxis(hidden, 1, 0).reshape(directions, -1, size)


def _per_gate(initializer: Callable) -> Callable:
    """Makes an initializer of ``[directions, size, 4 size]`` from one of square matrices.

    Each of the four gates of each direction gets its own ``[size, size]`` block, so that each block
    can be orthogonal. It uses `lax.map`, not `vmap`: jaxlib 0.10 hangs on two cores if several
    layers each run a batched QR factorization.
    """

    def initialize(key, shape, dtype=jnp.float32):
        directions, size, _ = shape
        keys = jax.random.split(key, 4 * directions)
        gates = jax.lax.map(lambda key: initializer(key, (size, size), dtype), keys)
        gates = gates.reshape(directions, 4, size, size)
        return jnp.moveaxis(gates, 1, 2).reshape(shape)  # the gates side by side

    return initialize


def _forget_bias(key, shape, dtype=jnp.float32):
    """Zeros, and ones for the forget gate, so that cells remember at the start."""
    del key
    size = shape[-1] // 4  # of each gate; their order is input, forget, candidate, output
    return jnp.zeros(shape, dtype).at[..., size : 2 * size].set(1)
