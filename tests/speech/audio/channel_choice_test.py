import numpy as np
import pytest

from gossamer.speech.audio.channel_choice import merge_copies


def merge(*channels):
    blocks = np.array_split(np.stack(channels, axis=1), 5)
    return np.concatenate([*merge_copies(iter(blocks), 8000)])


@pytest.mark.slow
@pytest.mark.parametrize("gains", [[1], [-1], [0.7], [0.3, 0.3, 0, 0.1, 0.1]])
def test_copies_become_one_channel(prompt, gains):
    speech = prompt("agent-pass")
    found = merge(speech, *(gain * np.roll(speech, 3) * 0.99 for gain in gains))
    np.testing.assert_allclose(found, speech[:, None], atol=1e-3)


@pytest.mark.slow
def test_calls_stay_apart(prompt):
    first, second = prompt("agent-pass")[:20_000], prompt("agent-newlocation")[:20_000]
    for other in (second, 0 * first, 0.03 * first, second + 0.2 * first):  # silent, with an echo
        assert merge(first, other).shape[1] == 2


@pytest.mark.release
def test_what_a_copy_says_later_is_not_lost(prompt):
    speech, late = np.tile(prompt("agent-pass"), 20), np.pad(prompt("auth-thankyou"), 16_000)
    found = merge(np.concatenate([speech, 0 * late]), np.concatenate([0.8 * speech, late]))
    np.testing.assert_allclose(found[len(speech) + 8000 :, 0], late[8000:], atol=1e-6)


@pytest.mark.slow
def test_a_room_is_heard_through_its_best_microphone(prompt, room):
    speech = prompt("agent-pass")
    distant = [room(speech, 0.002 * number, -6) for number in range(6)]
    close, dead = 0.3 * room(speech, 0.001, 10), room(0 * speech, 0)
    found = merge(dead, *distant[:3], close, *distant[3:])
    np.testing.assert_allclose(found, close[:, None], atol=1e-6)
    assert merge(*distant[:2]).shape[1] == 1


@pytest.mark.slow
def test_a_loudspeaker_makes_no_room(talkers, room):
    far, near = talkers
    assert merge(near + 0.3 * room(far, 0.08), far).shape[1] == 2
    assert merge(room(far, 0.05), far).shape[1] == 2  # the near side has yet to speak


@pytest.mark.slow
def test_microphones_of_a_talker_each_stay_apart(talkers, room):
    first, second = talkers
    found = merge(first + 0.2 * room(second, 0.006), second + 0.2 * room(first, 0.006))
    assert found.shape[1] == 2
    assert found[:12_000, 1].std() < 0.02 * first[:12_000].std()
    assert found[-12_000:, 0].std() < 0.02 * second[-12_000:].std()


@pytest.mark.parametrize("length", [1, 100, 5000])
def test_very_short_recordings(prompt, length):
    speech = prompt("agent-pass")[4000 : 4000 + length]
    assert len(merge(speech, speech)) == len(merge(speech, speech[::-1])) == length
