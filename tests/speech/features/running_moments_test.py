import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.speech.features import mel, running_moments
from gossamer.speech.features.running_moments import PRIOR_FRAMES, PRIOR_MEAN, PRIOR_VARIANCE


def make_features(frames=50):
    rng = np.random.default_rng(0)
    x = 12 + 4 * rng.standard_normal((2, frames, 3)).astype(np.float32)
    paddings = np.zeros((2, frames), np.float32)
    paddings[1, 30:] = 1
    return jnp.asarray(x), jnp.asarray(paddings)


@pytest.mark.release
def test_each_frame_is_normalized_by_those_up_to_it():
    x, paddings = make_features()
    found, _ = jax.jit(running_moments.normalize)(x, paddings)
    for row, length in ((0, 50), (1, 30)):
        for frame in (0, 7, length - 1):
            seen = np.asarray(x[row, : frame + 1], np.float64)
            weight = PRIOR_FRAMES + frame + 1
            mean = (PRIOR_FRAMES * PRIOR_MEAN + seen.sum(axis=0)) / weight
            squares = PRIOR_FRAMES * (PRIOR_VARIANCE + PRIOR_MEAN**2) + (seen**2).sum(axis=0)
            expected = (seen[-1] - mean) / np.sqrt(squares / weight - mean**2 + 1e-5)
            np.testing.assert_allclose(found[row, frame], expected, rtol=1e-4, atol=1e-5)
    assert not found[1, 30:].any()


@pytest.mark.release
def test_parts_give_the_whole():
    x, paddings = make_features()
    normalize = jax.jit(running_moments.normalize)
    whole, last = normalize(x, paddings)
    moments, parts = None, []
    for part in (slice(0, 1), slice(1, 33), slice(33, 50)):
        found, moments = normalize(x[:, part], paddings[:, part], moments)
        parts.append(found)
    np.testing.assert_allclose(jnp.concatenate(parts, axis=1), whole, rtol=1e-5, atol=1e-6)
    chex.assert_trees_all_close(moments, last, rtol=1e-6)


@pytest.mark.slow
def test_an_hour_of_speech_loses_no_digits():
    rng = np.random.default_rng(1)
    x = (12 + 4 * rng.standard_normal((1, 360_000, 1))).astype(np.float32)
    found, _ = jax.jit(running_moments.normalize)(jnp.asarray(x), jnp.zeros((1, 360_000)))
    expected = (x[0, -1] - x.mean(dtype=np.float64)) / x.std(dtype=np.float64)
    np.testing.assert_allclose(found[0, -1], expected, rtol=2e-3, atol=2e-3)


@pytest.mark.slow
def test_the_whole_recording_is_normalized_by_default():
    x, paddings = make_features()
    normalize = jax.jit(mel.normalize, static_argnums=2)
    by_name = normalize(x, paddings, "recording")
    np.testing.assert_array_equal(normalize(x, paddings), by_name)
    running, _ = jax.jit(running_moments.normalize)(x, paddings)
    np.testing.assert_array_equal(normalize(x, paddings, "running"), running)
    assert np.abs(by_name - running).max() > 0.1
