"""The loader's resampler against tones in closed form, and against soxr."""

import numpy as np
import pytest
import soxr

from gossamer.speech.features.resampling import change_speed

RATE = 8000
EDGE = 100  # samples, in which the filter reaches beyond the recording


def make_tone(hertz, length):
    return np.sin(2 * np.pi * hertz * np.arange(length) / RATE)


@pytest.mark.parametrize("speed", [0.2, 0.5, 0.87, 0.9, 0.99, 1.01, 1.08, 1.1, 1.25, 3.0])
@pytest.mark.parametrize("share", [0.05, 0.5, 0.74])
def test_a_tone_changes_its_pitch_and_length(speed, share):
    hertz, length = share * RATE / 2 / max(1, speed), 40_001  # which takes several chunks
    result = change_speed(make_tone(hertz, length).astype(np.float32), RATE, speed)
    assert (result.dtype, len(result)) == (np.float32, round(length / speed))
    error = result - make_tone(hertz * speed, len(result))
    assert np.abs(error[EDGE:-EDGE]).max() < 10 ** (-85 / 20)


def test_a_tone_that_would_pass_the_nyquist_frequency_is_removed():
    result = change_speed(make_tone(3800, RATE).astype(np.float32), RATE, 1.25)
    assert np.abs(result[EDGE:-EDGE]).max() < 10 ** (-85 / 20)


@pytest.mark.parametrize("speed", [0.9, 1.07])
def test_a_burst_is_that_of_soxr_up_to_both_ends(speed):
    burst = (make_tone(700, 1234) * np.hanning(1234)).astype(np.float32)
    expected = soxr.resample(burst, RATE * speed, RATE)
    np.testing.assert_allclose(change_speed(burst, RATE, speed), expected, atol=10 ** (-85 / 20))


def test_a_speed_between_hundredths_is_not_rounded():
    assert len(change_speed(np.ones(9330, np.float32), RATE, 0.933)) == 10_000


@pytest.mark.parametrize("speed", [0.01, 0.5, 0.93, 1.12, 4.0])
def test_every_short_length_is_resampled(speed):
    for length in range(0, 420, 7):
        assert len(change_speed(np.ones(length, np.float32), RATE, speed)) == round(length / speed)
