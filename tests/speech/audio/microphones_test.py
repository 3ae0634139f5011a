import numpy as np
import pytest

from gossamer.speech.audio import microphones


@pytest.mark.slow
def test_each_talker_is_heard_through_the_nearest_microphone(prompt, room):
    first = np.pad(prompt("demo-congrats")[:32_000], (0, 32_000))
    second = np.pad(prompt("demo-instruct")[:32_000], (32_000, 0))
    left = room(first, 0, 15) + 0.3 * room(second, 0.01, -8)
    right = room(second, 0, 15) + 0.3 * room(first, 0.01, -8)
    found = np.concatenate([*microphones.merge([np.stack([left, right], axis=1)], 8000, 0)])
    np.testing.assert_allclose(found[:24_000, 0], left[:24_000], atol=1e-6)
    np.testing.assert_allclose(found[-16_000:, 0], right[-16_000:], atol=1e-6)


@pytest.mark.slow
def test_speech_goes_on_once_when_the_best_microphone_dies(prompt, room):
    speech = prompt("demo-congrats")[:48_000]
    dying, other = speech * (np.arange(48_000) < 16_000), room(speech, 0.005)
    samples = np.stack([dying, other, other], axis=1)
    found = np.concatenate([*microphones.merge([samples], 8000, 0)])
    np.testing.assert_allclose(found[24_000:, 0], other[24_000:], atol=1e-6)
    assert found[16_000:24_000].std() > 0.9 * other[16_000:24_000].std()
