"""Log-mel features of a waveform, their normalization, deltas and stacking.

With the constant matrices ``A`` and ``M`` of `filter_bank` the features of a frame ``x`` are

    log_mel = log max(|A x|^2 M, epsilon).

At frames this short the matrix product keeps up with the fast Fourier transform.  The features
agree with Kaldi's ``compute-fbank-feats`` without dither; samples in [-1, 1] are first scaled to 16
bits, since the floor ``epsilon`` presumes Kaldi's scale.

Every function takes any number of leading axes and paddings (1 = padded, right padding only) over
the axis of time, and returns zeros at padded frames: padding a recording further changes none of
its frames.  Paddings may have any dtype.  Half-precision inputs are computed in float32, since
energies and sums of squares overflow float16.

References:
    Povey et al., The Kaldi speech recognition toolkit, ASRU 2011.
    Furui, Speaker-independent isolated word recognition using dynamic features of speech spectrum,
    IEEE Transactions on Acoustics, Speech, and Signal Processing, 1986.
"""

from typing import Literal

import jax
import jax.numpy as jnp
import numpy as np

from ...core.jax_tools import trees
from . import filter_bank, running_moments
from .filter_bank import (
    DELTA_FILTER,
    DELTA_SCALES,
    ENERGY_FLOOR,
    FULL_SCALE,
    HOP_SECONDS,
    REACH,
    STACK,
    VARIANCE_FLOOR,
    WINDOW_SECONDS,
    frame_size,
)

Normalization = Literal["recording", "running"]


def extract(
    waveform: jax.Array,
    sample_rate: int = 8000,
    *,
    waveform_paddings: jax.Array | None = None,
    num_filters: int = 40,
    stack: int = STACK,
    skip: int = STACK,
    normalization: Normalization = "recording",
) -> tuple[jax.Array, jax.Array]:
    """Computes a recognizer's input: log-mel, normalized, with deltas, stacked.

    For a model that you will `save`, call `Features.extract`, whose settings the file stores.

    Args:
        waveform: samples in [-1, 1], or int16, ``[..., samples]``.
        sample_rate: samples per second.
        waveform_paddings: ``[..., samples]``, 1 at padded samples; None if there are none.
        num_filters: mel filters.
        stack: frames joined into one.
        skip: stride between stacked frames.
        normalization: by the moments of the whole "recording", or by "running" ones for streaming.

    Returns:
        Features ``[..., ceil(frames / skip), 3 * num_filters * stack]`` and their paddings.

    Example:
        >>> from gossamer.speech.features import extract
        >>> inputs, paddings = extract(jnp.zeros((2, 8000)))
        >>> inputs.shape, paddings.shape
        ((2, 49, 240), (2, 49))
    """
    features, paddings = log_mel(
        waveform, sample_rate, waveform_paddings=waveform_paddings, num_filters=num_filters
    )
    features = normalize(features, paddings, normalization)
    return assemble(features, paddings, stack=stack, skip=skip)


def assemble(
    features: jax.Array,
    paddings: jax.Array,
    *,
    deltas: bool = True,
    stack: int = STACK,
    skip: int = STACK,
) -> tuple[jax.Array, jax.Array]:
    """Adds deltas to normalized log-mel features and stacks frames.

    Deltas are scaled to about the spread of the static features, which speeds up early training.

    Args:
        features: normalized log-mel, ``[..., frames, num_filters]``.
        paddings: ``[..., frames]``.
        deltas: whether to add them; without, a frame has a third of the size.
        stack: frames joined into one.
        skip: stride between stacked frames.

    Returns:
        Features ``[..., ceil(frames / skip), 3 * num_filters * stack]`` and their paddings.

    Example:
        >>> from gossamer.speech.features import assemble
        >>> inputs, paddings = jax.jit(assemble)(np.zeros((98, 40)), np.zeros(98))
        >>> inputs.shape  # half the frames, each with 40 filters and two deltas of two frames
        (49, 240)
    """
    features = trees.widen(features)
    if deltas:
        features = scale_deltas(add_deltas(features, paddings))
    return stack_frames(features, paddings, stack=stack, skip=skip)


def scale_deltas(features: jax.Array) -> jax.Array:
    """Scales the deltas in ``[..., 3 * size]`` to about the variance of the static features."""
    scales = np.repeat(np.array(DELTA_SCALES, np.float32), features.shape[-1] // 3)
    return features * scales.reshape((1,) * (features.ndim - 1) + (-1,))


def log_mel(
    waveform: jax.Array,
    sample_rate: int = 8000,
    *,
    waveform_paddings: jax.Array | None = None,
    num_filters: int = 40,
    window_ms: float = 1000 * WINDOW_SECONDS,
    hop_ms: float = 1000 * HOP_SECONDS,
    preemphasis: float = 0.97,
    low_frequency: float = 20.0,
    high_frequency: float | None = None,
) -> tuple[jax.Array, jax.Array]:
    """Computes Kaldi's log-mel filter bank energies.

    Args:
        waveform: samples in [-1, 1], or int16, ``[..., samples]``.
        sample_rate: samples per second.
        waveform_paddings: ``[..., samples]``, 1 at padded samples; None if there are none.
        num_filters: mel filters.
        window_ms: length of a frame in milliseconds.
        hop_ms: milliseconds from one frame to the next.
        preemphasis: coefficient c of x[n] - c x[n - 1], within each frame.
        low_frequency: lower edge of the first filter in Hz.
        high_frequency: upper edge of the last filter in Hz; None stands for half the sample rate.

    Returns:
        Log energies ``[..., frames, num_filters]`` and paddings ``[..., frames]``.  Only frames
        wholly inside the recording count (Kaldi's ``snip_edges``):
        ``frames = 1 + (samples - window) // hop``.

    Raises:
        ValueError: if the waveform is shorter than one frame or has other integers than int16, or
            if frames or filters do not fit the sample rate.

    Example:
        >>> from gossamer.speech.features import log_mel
        >>> tone = 0.5 * np.sin(2 * np.pi * 1000 * np.arange(8000) / 8000)  # 1 kHz for a second
        >>> energies, paddings = jax.jit(log_mel)(tone)
        >>> energies.shape  # a frame every 10 ms
        (98, 40)
        >>> int(np.argmax(np.asarray(energies)[0]))  # the filter around 1 kHz
        18
    """
    window, hop = frame_size(sample_rate, window_ms=window_ms, hop_ms=hop_ms)
    num_samples = waveform.shape[-1]
    if not 1 <= hop <= window:
        raise ValueError(
            f"`hop_ms` must be at least one sample and at most `window_ms`, got {hop_ms} and "
            f"{window_ms} at {sample_rate} Hz."
        )
    if num_samples < window:
        raise ValueError(
            f"`waveform` must hold at least one frame of {window} samples, got {num_samples}; pad "
            "it and mark the padded samples in `waveform_paddings`."
        )
    nyquist = sample_rate / 2
    high_frequency = nyquist if high_frequency is None else high_frequency
    if not 0 <= low_frequency < high_frequency <= nyquist:
        raise ValueError(
            f"`low_frequency` and `high_frequency` must satisfy 0 <= low < high <= {nyquist}, got "
            f"{low_frequency} and {high_frequency}."
        )
    num_frames = 1 + (num_samples - window) // hop
    analysis, filters = filter_bank.build(
        sample_rate,
        window,
        num_filters=num_filters,
        preemphasis=preemphasis,
        low_frequency=low_frequency,
        high_frequency=high_frequency,
    )

    samples = _scale_samples(waveform)
    if waveform_paddings is not None:  # a NaN there would spoil the gradient of valid samples
        samples = jnp.where(waveform_paddings == 0, samples, 0)
    frames = _frames(samples, window, hop, num_frames)
    spectrum = _product(frames, analysis)  # [..., frames, 2 * bins]
    real, imaginary = jnp.split(spectrum, 2, axis=-1)
    energies = _product(real**2 + imaginary**2, filters)
    features = jnp.log(jnp.maximum(energies, ENERGY_FLOOR))

    if waveform_paddings is None:
        return features, jnp.zeros_like(features[..., 0])
    # Right padding: a frame is valid when its last sample is.
    last_samples = slice(window - 1, window + (num_frames - 1) * hop, hop)
    paddings = jnp.asarray(waveform_paddings[..., last_samples] != 0, features.dtype)
    return _zero_padded_frames(features, paddings), paddings


def normalize(
    features: jax.Array, paddings: jax.Array, normalization: Normalization = "recording"
) -> jax.Array:
    """Gives every feature of a recording zero mean and unit variance over its valid frames.

    Args:
        features: ``[..., frames, size]``.
        paddings: ``[..., frames]``, 1 at padded frames.
        normalization: by the moments of the whole recording, or by "running" moments for streaming;
            see `running_moments`.

    Returns:
        ``[..., frames, size]``, in the dtype of `features` if that is a float. A feature that never
        changes tends to zero.

    Example:
        >>> from gossamer.speech.features import normalize
        >>> features, paddings = np.array([[1.0], [3.0], [99.0]]), np.array([0, 0, 1])
        >>> normalized = jax.jit(normalize)(features, paddings)
        >>> np.asarray(normalized).round(3).tolist()  # the padded frame does not count
        [[-1.0], [1.0], [0.0]]
    """
    # Compute in float32 or better, and cast the result back to this type.
    dtype = jnp.result_type(features, float)
    features = trees.widen(features)
    if normalization == "running":
        # The second result is the state for a stream's next chunk.
        return running_moments.normalize(features, paddings)[0].astype(dtype)
    valid = jnp.expand_dims(paddings == 0, -1)
    num_valid = jnp.maximum(jnp.sum(valid, axis=-2, keepdims=True), 1)
    mean = jnp.sum(features, axis=-2, keepdims=True, where=valid) / num_valid
    centered = jnp.where(valid, features - mean, 0)
    variance = jnp.sum(centered**2, axis=-2, keepdims=True) / num_valid
    return (centered * jax.lax.rsqrt(variance + VARIANCE_FLOOR)).astype(dtype)


def add_deltas(features: jax.Array, paddings: jax.Array | None = None) -> jax.Array:
    """Appends first and second differences over time, as Kaldi's ``add-deltas`` does.

        delta[t] = sum_{j=-2..2} j x[t + j] / 10

    The second difference applies that filter twice to ``x``, whose first and last valid frames are
    repeated beyond its ends.

    Args:
        features: ``[..., frames, size]``.
        paddings: ``[..., frames]``, 1 at padded frames; None if there are none.

    Returns:
        ``[..., frames, 3 * size]``: features, differences, second differences.
    """
    extended = features if paddings is None else repeat_last(features, paddings)
    # `jnp.pad(mode="edge")` slices every axis, which an explicitly sharded batch does not allow.
    before, after = [extended[..., :1, :]] * REACH, [extended[..., -1:, :]] * REACH
    result = deltas_inside(jnp.concatenate([*before, extended, *after], axis=-2))
    return result if paddings is None else _zero_padded_frames(result, paddings)


def deltas_inside(features: jax.Array) -> jax.Array:
    """Appends first and second deltas to the frames that have `REACH` frames on either side.

    The shapes are ``[..., REACH + frames + REACH, size] -> [..., frames, 3 * size]``.
    """
    num_frames = features.shape[-2] - 2 * REACH
    static = features[..., REACH : REACH + num_frames, :]  # the inner frames themselves
    second_delta_filter = np.convolve(DELTA_FILTER, DELTA_FILTER)  # nine taps

    def correlate(taps: np.ndarray) -> jax.Array:
        """Applies an FIR filter along time, centered on each of the `num_frames` inner frames."""
        first = REACH - len(taps) // 2  # centers a filter that is shorter than the context
        parts = (
            float(tap) * features[..., first + offset : first + offset + num_frames, :]
            for offset, tap in enumerate(taps)
            if tap != 0
        )
        return sum(parts, start=jnp.zeros_like(static))

    return jnp.concatenate(
        [static, correlate(DELTA_FILTER), correlate(second_delta_filter)], axis=-1
    )


def stack_frames(
    features: jax.Array, paddings: jax.Array, *, stack: int = STACK, skip: int = STACK
) -> tuple[jax.Array, jax.Array]:
    """Joins ``stack`` consecutive frames into one and keeps every ``skip``-th of these.

    With both at 2, the frames a, b, c become (a, b) and (c, 0).

    Args:
        features: ``[..., frames, size]``.
        paddings: ``[..., frames]``, 1 at padded frames.
        stack: frames joined into one; zeros stand in beyond the recording's end.
        skip: stride between stacked frames.

    Returns:
        ``[..., ceil(frames / skip), stack * size]`` and paddings; a joined frame is valid when its
        first is.
    """
    if stack < 1 or skip < 1:
        raise ValueError(f"`stack` and `skip` must be positive, got {stack} and {skip}.")
    features = _zero_padded_frames(features, paddings)
    edges = [(0, 0)] * (features.ndim - 2) + [(0, stack - 1), (0, 0)]
    padded = jnp.pad(features, edges)
    num_frames = features.shape[-2]
    parts = [padded[..., offset : offset + num_frames : skip, :] for offset in range(stack)]
    stacked_paddings = paddings[..., ::skip]
    return _zero_padded_frames(jnp.concatenate(parts, axis=-1), stacked_paddings), stacked_paddings


def round_samples(waveform: jax.Array) -> jax.Array:
    """Rounds samples to 16 bits, as floats in [-1, 1]; gradients pass straight through."""
    samples = _scale_samples(waveform)
    return (samples + jax.lax.stop_gradient(jnp.round(samples) - samples)) / FULL_SCALE


def _scale_samples(waveform: jax.Array) -> jax.Array:
    """Returns the samples on Kaldi's scale of 16-bit integers, in float32 or better."""
    if jnp.issubdtype(waveform.dtype, jnp.floating):
        return FULL_SCALE * trees.widen(waveform)
    # Wider integers hold 16, 24 or 32 bits, depending on the reader, and JAX narrows int64.
    if waveform.dtype != jnp.int16:
        raise ValueError(
            f"`waveform` must be floats in [-1, 1] or int16, got {waveform.dtype}; divide it by "
            "its full scale, such as 2**15 for 16-bit samples."
        )
    return trees.widen(waveform)


def _frames(waveform: jax.Array, window: int, hop: int, num_frames: int) -> jax.Array:
    """Cuts ``[..., samples]`` into frames ``[..., num_frames, window]``, `hop` samples apart.

    The waveform is reshaped to blocks of one hop. Frame t is the blocks t, t + 1, ... side by side,
    cut to `window` samples, so slices suffice and nothing is gathered by index. With a window of 3
    and a hop of 2, the samples 0 to 4 form the blocks [0, 1], [2, 3] and [4, padding], and the
    frames [0, 1, 2] and [2, 3, 4].
    """
    blocks_per_frame = -(-window // hop)  # the division rounds up
    num_blocks = num_frames - 1 + blocks_per_frame
    missing = max(0, num_blocks * hop - waveform.shape[-1])
    edges = [(0, 0)] * (waveform.ndim - 1) + [(0, missing)]
    blocks = jnp.pad(waveform, edges)[..., : num_blocks * hop]
    blocks = blocks.reshape(*waveform.shape[:-1], num_blocks, hop)
    shifted = [blocks[..., first : first + num_frames, :] for first in range(blocks_per_frame)]
    return jnp.concatenate(shifted, axis=-1)[..., :window]


def _product(left: jax.Array, right: np.ndarray) -> jax.Array:
    # The highest precision, since accelerators may otherwise round to 10 mantissa bits.
    return jnp.dot(left, jnp.asarray(right, left.dtype), precision=jax.lax.Precision.HIGHEST)


def repeat_last(features: jax.Array, paddings: jax.Array) -> jax.Array:
    """Fills padded frames of ``[..., frames, size]`` with the last valid one."""
    num_valid = jnp.sum(paddings == 0, axis=-1, keepdims=True)
    last = jnp.maximum(num_valid - 1, 0)[..., None]
    repeated = jnp.take_along_axis(features, last, axis=-2)
    return jnp.where(jnp.expand_dims(paddings == 0, -1), features, repeated)


def _zero_padded_frames(features: jax.Array, paddings: jax.Array) -> jax.Array:
    return jnp.where(jnp.expand_dims(paddings == 0, -1), features, 0)
