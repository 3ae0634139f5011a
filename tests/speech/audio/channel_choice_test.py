import numpy as np
import pytest

from gossamer.speech.audio.channel_choice import merge_copies


def merge(*channels):
    blocks = np.array_split(np.stack(channels, axis=1), 5)
    return np.concatenate([*merge_copies(iter(blocks), 8000)])


@pytest.mark.parametrize("gains", [[1], [-1], [0.7], [0.3, 0.3, 0, 0.1, 0.1]])
def test_copies_become_one_channel(prompt, gains):
    speech = prompt("agent-pass")
    found = merge(speech, *(gain * np.roll(speech, 3) * 0.99 for gain in gains))
    np.testing.assert_allclose(found, speech[:, None], atol=1e-3)


def test_calls_stay_apart(prompt):
    first, second = prompt("agent-pass")[:20_000], prompt("agent-newlocation")[:20_000]
    for other in (second, 0 * first, 0.03 * first, second + 0.2 * first):  # silent, with an echo
        assert merge(first, other).shape[1] == 2


def test_what_a_copy_says_later_is_not_lost(prompt):
    speech, late = np.tile(prompt("agent-pass"), 20), np.pad(prompt("auth-thankyou"), 16_000)
    found = merge(np.concatenate([speech, 0 * late]), np.concatenate([0.8 * speech, late]))
    np.testing.assert_allclose(found[len(speech) + 8000 :, 0], late[8000:], atol=1e-6)
