import jax
import kaldi_native_fbank as knf
import numpy as np
import pytest

from gossamer.speech.features import whisper_mel

OFFSET = 40  # samples by which that library's second frame begins after the recording


@pytest.mark.slow
def test_energies_are_those_of_kaldi_native_fbank(noise):
    waveform = noise(2.0)  # read as if it were at 16 kHz
    theirs = knf.OnlineWhisperFbank(knf.WhisperFeatureOptions())
    theirs.accept_waveform(16000, waveform.tolist())
    theirs.input_finished()
    ours = waveform[OFFSET:]
    energies, paddings = whisper_mel.log_mel(ours, np.zeros_like(ours), 16000)
    assert not paddings.any()
    expected = np.log([theirs.get_frame(1 + frame) for frame in range(len(energies))])
    np.testing.assert_allclose(energies, expected, atol=1e-3)


def test_half_the_rate_gives_the_same_features():
    time = np.arange(16000) / 16000
    tones = sum(np.sin(2 * np.pi * frequency * time) for frequency in (200, 700, 1900, 3000))
    waveform = (0.1 * tones).astype(np.float32)
    found = []
    for step in (1, 2):
        samples = waveform[::step]
        energies, paddings = whisper_mel.log_mel(samples, np.zeros_like(samples), 16000 // step)
        found.append(whisper_mel.normalize(energies, paddings))
    np.testing.assert_allclose(*found, atol=2e-3)  # rates differ at the ends of windows
    assert found[0].max() - found[0].min() == 2  # eight powers of ten


@pytest.mark.slow
def test_padding_changes_nothing_in_jax(noise):
    waveform = noise(0.5)
    read = jax.jit(lambda x, paddings: whisper_mel.log_mel(x, paddings, 8000))
    paddings = np.repeat([0.0, 1.0], [4000, 1000]).astype(np.float32)
    energies, padded = read(np.pad(waveform, (0, 1000)), paddings)
    expected = whisper_mel.normalize(*whisper_mel.log_mel(waveform, np.zeros(4000), 8000))
    found = jax.jit(whisper_mel.normalize)(energies, padded)
    np.testing.assert_allclose(found[: len(expected)], expected, atol=1e-5)
    assert not np.any(found[len(expected) :])
