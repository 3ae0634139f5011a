"""Speech augmentation: speed perturbation, noise and SpecAugment.

On the host, `speed_perturb` resamples a recording, and `tempo_perturb` changes its length but not
its pitch.  The others run on the device, in this order:

    sequence_noise    adds the scaled spectra of another recording,
                      log(exp(x) + weight * exp(x')), before normalization
    spec_augment      sets runs of frames and bands of mel filters to zero, which after
                      normalization is the recording's mean
    length_perturb    drops and inserts frames, see `length_perturbation`

A mask's width is uniform up to a bound and its position uniform over where the mask fits,

    width ~ U{0 .. bound},    start ~ U{0 .. extent - width},    start <= masked < start + width,

with ``bound = min(max_time_width, max_time_fraction * length)`` along time, so that short
recordings keep most of their frames.

Tempo perturbation is WSOLA: with output hop H, frame k is cut near k H tempo, at the offset that
correlates best with the recording's natural continuation of frame k - 1.

References:
    Ko et al., Audio augmentation for speech recognition, Interspeech 2015 (speed).
    Saon, Tueske, Audhkhasi, Kingsbury, Sequence noise injected training for end-to-end speech
    recognition, ICASSP 2019.
    Park et al., SpecAugment: a simple data augmentation method for automatic speech recognition,
    2019, arXiv:1904.08779.
    Park et al., SpecAugment on large scale datasets, 2019, arXiv:1912.05533 (masks by fraction).
    Verhelst, Roelands, An overlap-add technique based on waveform similarity (WSOLA) for high
    quality time-scale modification of speech, ICASSP 1993.
"""

from functools import partial

import jax
import jax.numpy as jnp
import numpy as np

from ...core.guards import extras
from .._sharding import on_automatic_axes
from .length_perturbation import length_perturb as length_perturb

HOP_SECONDS = 0.015  # H; frames are twice as long
REACH_SECONDS = 0.008  # search radius around a frame's position: a pitch period of 125 Hz


def tempo_perturb(waveform: np.ndarray, sample_rate: int, *, tempo: float) -> np.ndarray:
    """Plays a recording faster or slower at the same pitch, by WSOLA.

    Overlapping frames are read about ``tempo * hop`` samples apart, and added up `hop` samples
    apart. Each is shifted by up to `REACH_SECONDS`, so that it is in phase with the one before.

    Args:
        waveform: ``[samples]`` float32.
        sample_rate: samples per second.
        tempo: factor; above 1 is faster.

    Returns:
        ``[samples / tempo]`` float32, rounded down; the same array if the tempo is 1.

    Example:
        >>> from gossamer.speech.features.augmentation import tempo_perturb
        >>> len(tempo_perturb(np.zeros(8000, np.float32), 8000, tempo=1.25))
        6400
    """
    if not tempo > 0:
        raise ValueError(f"`tempo` must be positive, got {tempo}.")
    if tempo == 1:
        return waveform
    hop, radius = round(HOP_SECONDS * sample_rate), round(REACH_SECONDS * sample_rate)
    frame_size = 2 * hop
    num_samples = int(len(waveform) / tempo)
    # A periodic Hann window, whose copies sum to 1 when they overlap by half.
    window = (0.5 - 0.5 * np.cos(2 * np.pi * np.arange(frame_size) / frame_size)).astype(np.float32)
    # Frames start a hop early, so that every sample of the result lies under two windows.
    padded = np.pad(waveform, (hop + radius, 2 * frame_size + hop + radius))
    num_frames = -(-num_samples // hop) + 1  # the division rounds up
    search_size = frame_size + 2 * radius
    result = np.zeros((num_frames + 1) * hop, np.float32)
    read_start = radius  # in `padded`, of the latest frame
    for frame in range(num_frames):
        if frame > 0:
            # What follows the previous frame in the input would join it seamlessly. Take the frame
            # near the nominal position that correlates best with it.
            continuation = padded[read_start + hop : read_start + hop + frame_size]
            search_start = min(round(frame * hop * tempo), len(padded) - search_size)
            search_region = padded[search_start : search_start + search_size]
            correlations = np.correlate(search_region, continuation, "valid")
            read_start = search_start + int(np.argmax(correlations))
        windowed = window * padded[read_start : read_start + frame_size]
        result[frame * hop : frame * hop + frame_size] += windowed
    return result[hop : hop + num_samples]


def speed_perturb(waveform: np.ndarray, sample_rate: int, *, speed: float) -> np.ndarray:
    """Plays a recording faster and higher, or slower and lower.

    Args:
        waveform: ``[samples]``.
        sample_rate: samples per second.
        speed: factor; above 1 is faster.

    Returns:
        ``[about samples / speed]``; the same array if the speed is 1.

    Example:
        >>> from gossamer.speech.features.augmentation import speed_perturb
        >>> len(speed_perturb(np.zeros(8000, np.float32), 8000, speed=1.25))
        6400
    """
    if not speed > 0:
        raise ValueError(f"`speed` must be positive, got {speed}.")
    if speed == 1:
        return waveform
    with extras.needed("speech"):
        import soxr  # late, since the other augmentations need no extra

    # Treating the samples as recorded at a higher rate plays them faster.
    return soxr.resample(waveform, sample_rate * speed, sample_rate)


@jax.jit
@on_automatic_axes
def sequence_noise(
    key: jax.Array,
    log_mel: jax.Array,
    paddings: jax.Array,
    *,
    probability: float | jax.Array = 0.8,
    weight: float | jax.Array = 0.4,
) -> jax.Array:
    """Adds the scaled energies of another recording of the batch.

    Energies of independent sounds add, so noise is added before the logarithm:

        y[t] = log(exp(x[t]) + weight * exp(x'[t]))

    where x' is not padded, and y = x elsewhere.  Batches hold recordings of similar length.

    Args:
        key: random key.
        log_mel: log energies, not normalized, ``[batch, frames, filters]``.
        paddings: ``[batch, frames]``, 1 at padded frames.
        probability: of adding noise to a recording.  Both defaults are those of arXiv:2103.09935.
        weight: factor of the other recording's energies, at least 0.

    Returns:
        ``[batch, frames, filters]``; padded frames, and a batch of one, are unchanged.

    Example:
        >>> from gossamer.speech.features import sequence_noise
        >>> log_mel, paddings = jnp.zeros((2, 5, 40)), jnp.zeros((2, 5))
        >>> noisy = sequence_noise(
        ...     jax.random.key(0), log_mel, paddings, probability=1.0, weight=1.0)
        >>> bool(jnp.allclose(noisy, jnp.log(2)))
        True
    """
    batch = len(log_mel)
    if batch == 1:
        return log_mel
    apply_key, partner_key = jax.random.split(key)
    apply = jax.random.bernoulli(apply_key, probability, (batch,))
    shifts = jax.random.randint(partner_key, (batch,), 1, batch)  # never 0, the recording itself
    partners = (jnp.arange(batch) + shifts) % batch
    noisy = jnp.logaddexp(log_mel, jnp.log(weight) + log_mel[partners])
    is_noisy = (paddings == 0) & (paddings[partners] == 0) & apply[:, None]
    return jnp.where(is_noisy[:, :, None], noisy, log_mel)


@partial(jax.jit, static_argnames=("num_time_masks", "num_frequency_masks"))
@on_automatic_axes
def spec_augment(
    key: jax.Array,
    features: jax.Array,
    paddings: jax.Array,
    *,
    num_time_masks: int = 4,
    max_time_width: int = 20,
    max_time_fraction: float = 0.1,
    num_frequency_masks: int = 2,
    max_frequency_width: int = 10,
) -> jax.Array:
    """Masks normalized log-mel features, independently for every recording.

    Args:
        key: random key; the masks are a function of it alone.
        features: ``[batch, frames, filters]``, each filter with zero mean over the recording.
        paddings: ``[batch, frames]``, 1 at padded frames; masks lie on valid frames only.
        num_time_masks: masks along time per recording; they may overlap.
        max_time_width: longest time mask in frames.
        max_time_fraction: longest time mask as a fraction of the recording's valid frames.
        num_frequency_masks: masks along frequency per recording; they may overlap.
        max_frequency_width: widest frequency mask in filters.

    Returns:
        ``[batch, frames, filters]`` with masked entries zero and padded frames as they were.

    Example:
        >>> from gossamer.speech.features import spec_augment
        >>> features, paddings = jnp.ones((2, 100, 40)), jnp.zeros((2, 100))
        >>> masked = spec_augment(jax.random.key(0), features, paddings, num_frequency_masks=0)
        >>> bool(jnp.sum(masked == 0) <= 2 * 4 * 10 * 40)
        True
    """
    batch, num_frames, num_filters = features.shape
    time_key, frequency_key = jax.random.split(key)
    lengths = jnp.sum(paddings == 0, axis=1)
    max_frames = jnp.floor(max_time_fraction * lengths).astype(jnp.int32)
    max_frames = jnp.minimum(max_time_width, max_frames)
    time_mask = _draw_masks(time_key, num_time_masks, lengths, max_frames, num_frames)
    filter_counts = jnp.full(batch, num_filters)
    max_filters = jnp.minimum(max_frequency_width, filter_counts)
    frequency_mask = _draw_masks(
        frequency_key, num_frequency_masks, filter_counts, max_filters, num_filters
    )
    masked = time_mask[:, :, None] | frequency_mask[:, None, :]
    return jnp.where(masked & (paddings == 0)[:, :, None], 0, features)


def _draw_masks(
    key: jax.Array, num_masks: int, extents: jax.Array, bounds: jax.Array, size: int
) -> jax.Array:
    """Draws `num_masks` random intervals per example; returns their union, ``[batch, size]``.

    An interval is at most ``bounds [batch]`` wide, and lies within the first ``extents [batch]``
    positions: the valid frames, or the mel filters.
    """
    width_key, start_key = jax.random.split(key)
    shape = (num_masks, len(extents))
    widths = jax.random.randint(width_key, shape, 0, bounds[None] + 1)
    starts = jax.random.randint(start_key, shape, 0, extents[None] - widths + 1)
    positions = jnp.arange(size)[None, None]
    inside = (starts[..., None] <= positions) & (positions < (starts + widths)[..., None])
    return jnp.any(inside, axis=0)
