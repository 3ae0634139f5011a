import numpy as np
import pytest
import soxr

from gossamer.speech.audio import voice_activity


def find(samples, rate=8000, blocks=7):
    found = voice_activity.utterances(np.array_split(samples.astype(np.float32), blocks), rate, 2.0)
    joined = ((first, np.concatenate([[], *parts])) for first, parts in found)
    return [(first, x) for first, x in joined if len(x)]


@pytest.mark.slow
def test_sounds_are_no_speech(no_speech):
    assert [name for name, samples in no_speech.items() if find(samples)] == []


@pytest.mark.release
@pytest.mark.parametrize(("rate", "level"), [(8000, 1), (16_000, 0.003), (22_050, 1)])
def test_utterances_are_the_samples_at_their_places(prompt, rate, level):
    said = level * soxr.resample(prompt("auth-thankyou"), 8000, rate)
    samples = np.concatenate([np.zeros(rate), said, np.zeros(70 * rate), said]).astype(np.float32)
    found = find(samples, rate)
    assert [round(first / rate) for first, _ in found] in ([0, 71], [1, 71], [1, 72])
    for first, part in found:
        np.testing.assert_array_equal(part, samples[first : first + len(part)])
        assert np.sum(part**2) == pytest.approx(np.sum(said**2), rel=1e-3)
        assert len(part) < len(said) + 1.3 * rate


def test_a_stall_ends_an_utterance_with_all_of_its_samples(prompt):
    samples = prompt("agent-pass")
    halves = [samples[:9001], voice_activity.STALL, samples[9001:]]
    (_, first), (start, _) = (
        (x, np.concatenate([*y])) for x, y in voice_activity.utterances(halves, 8000, 2)
    )
    assert len(first) == 9001 <= start
