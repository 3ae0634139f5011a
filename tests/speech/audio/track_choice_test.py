"""Each talker is left in exactly one channel of a recording with several tracks."""

import numpy as np
import pytest

from gossamer.speech.audio import track_choice

pytestmark = pytest.mark.slow


def find_distinct(*tracks):
    """Each track is a list of channels."""
    blocks = [iter(np.array_split(np.stack(track, axis=1), 5)) for track in tracks]
    channels = track_choice.find_distinct(blocks, 8000)
    return {number: np.concatenate([*samples]) for number, samples in channels.items()}


def assert_channels(found, expected):
    assert found.keys() == expected.keys()
    for number, samples in expected.items():
        np.testing.assert_allclose(found[number], samples, atol=1e-6)


def late_copy(samples):
    """As another codec gives it, with a delay of its own."""
    return 0.9 * np.pad(samples, (100, 0))[: len(samples)]


def test_a_copy_in_another_track_is_dropped(talkers):
    mix = sum(talkers) / 2
    assert_channels(find_distinct([mix, mix], [late_copy(mix)]), {1: mix})


def test_a_call_in_two_tracks_keeps_both_sides(talkers):
    first, second = talkers
    assert_channels(find_distinct([first, first], [second, second]), {1: first, 3: second})


def test_a_call_that_is_stored_twice_keeps_each_side_once(talkers):
    found = find_distinct(talkers, [late_copy(side) for side in talkers])
    assert list(found) == [1, 2]
    for side, samples in zip(talkers, found.values(), strict=True):
        assert np.std(samples) == pytest.approx(np.std(side), rel=0.11)  # the copy has 0.9


@pytest.mark.parametrize("mix_at", [0, 2])
def test_the_sources_of_a_mix_are_muted(prompt, mix_at):
    first, second = prompt("agent-pass")[:24_000], prompt("demo-congrats")[:24_000]
    stems = [np.pad(first, (0, 32_000)), np.pad(second, (32_000, 0))]
    mix = sum(stems)
    found = find_distinct(*([x] for x in [*stems[:mix_at], mix, *stems[mix_at:]]))
    np.testing.assert_array_equal(found.pop(mix_at + 1), mix)
    assert not np.any([*found.values()])


@pytest.mark.parametrize(
    ("host_from", "guest_from", "num_channels"),
    [
        (1, 65, 1),
        *(
            pytest.param(*x, marks=pytest.mark.release)
            for x in [(1, 59, 1), (1, 125, 2), (62, 70, 2)]
        ),
    ],
)
def test_a_guest_who_joins_late_is_left_in_one_channel(prompt, host_from, guest_from, num_channels):
    words = prompt("agent-pass")[:24_000], prompt("demo-congrats")[:24_000]
    starts = 8000 * host_from, 8000 * guest_from
    host, guest = (
        np.pad(samples, (start, starts[1] + 8000 - start))
        for samples, start in zip(words, starts, strict=True)
    )
    found = find_distinct(*([track] * num_channels for track in (host + guest, host, guest)))
    np.testing.assert_allclose(found.pop(1), host + guest, atol=1e-6)
    assert not np.any([*found.values()])


def test_a_side_of_a_call_that_begins_late_is_kept(prompt):
    first, second = prompt("agent-pass")[:24_000], prompt("demo-congrats")[:24_000]
    near, far = np.pad(first, (0, 8000 * 62)), np.pad(second, (8000 * 62, 0))
    assert_channels(find_distinct([near], [far]), {1: near, 2: far})


def test_a_side_that_echoes_the_other_is_no_mix(talkers):
    far, near = talkers
    found = find_distinct([far], [near + 0.2 * late_copy(far)])
    assert np.std(found[1] - far) < 0.01 * far.std()
    assert found[2][:12_000].std() < 0.02 * far[:12_000].std()
    assert found[2][-12_000:].std() == pytest.approx(near[-12_000:].std(), rel=0.05)


@pytest.mark.release
def test_what_a_copy_says_later_is_not_lost(prompt):
    speech, late = np.tile(prompt("agent-pass"), 20), np.pad(prompt("auth-thankyou"), 16_000)
    (found,) = find_distinct([speech], [np.concatenate([0.8 * speech, late])]).values()
    np.testing.assert_allclose(found[len(speech) + 8000 :], late[8000:], atol=1e-6)


@pytest.mark.parametrize("length", [1, 100, 5000])
def test_very_short_and_silent_tracks(prompt, length):
    speech = prompt("agent-pass")[4000 : 4000 + length]
    assert_channels(find_distinct([speech], [0 * speech[:1]]), {1: speech, 2: 0 * speech})
