import numpy as np
import pytest
import threadpoolctl

from gossamer.speech.audio import crosstalk


def remove(*channels):
    blocks = np.array_split(np.stack(channels, axis=1), 5)
    return np.concatenate([*crosstalk.remove(blocks, 8000)]).T


@pytest.mark.slow
@pytest.mark.parametrize(("gain", "delay"), [(0.3, 0.08), (1.5, 0.3)])
def test_an_echo_goes_and_own_speech_stays(talkers, room, gain, delay):
    far, near = talkers
    echo = gain * room(far, delay)
    found_near, found_far = remove(near + echo, far)
    np.testing.assert_array_equal(found_far, far)
    far_alone, both = slice(0, 12_000), slice(16_000, 32_000)
    assert found_near[far_alone].std() < 0.02 * echo[far_alone].std()
    assert (found_near - near)[both].std() < 0.4 * echo[both].std()


@pytest.mark.slow
def test_an_echo_goes_although_the_clocks_drift(prompt, room):
    far = prompt("demo-congrats")[:120_000]
    slower = np.fft.irfft(np.fft.rfft(far), len(far) + 10)[: len(far)]  # by 83 in a million
    echo = room(slower, 0.1)
    assert remove(echo, far)[0].std() < 0.03 * echo.std()


@pytest.mark.slow
def test_a_call_without_an_echo_keeps_its_samples(talkers):
    np.testing.assert_array_equal(remove(*talkers), talkers)


@pytest.mark.slow
def test_two_channels_do_not_cancel_each_other(talkers, room):
    first, second = room(talkers[0], 0.002, -5), room(talkers[0], 0.002, -5)
    found = remove(first, second)
    assert max(found[0].std() / first.std(), found[1].std() / second.std()) > 0.9


@pytest.mark.slow
def test_an_echo_goes_at_the_borders_of_excerpts_too(prompt, room, monkeypatch):
    monkeypatch.setattr(crosstalk, "_EXCERPT_SECONDS", 6)
    far = prompt("demo-congrats")[:100_000]
    echo = room(far, 0.4)
    assert remove(echo, far)[0].std() < 0.03 * echo.std()


@pytest.mark.slow
def test_the_filter_is_fitted_on_one_thread(talkers, room, monkeypatch):
    libraries, threads, solve = (
        threadpoolctl.ThreadpoolController().select(user_api="blas"),
        set(),
        np.linalg.solve,
    )
    if not libraries.info():
        pytest.skip("the threads of this BLAS cannot be set")

    def counting_solve(*arguments):
        threads.update(library["num_threads"] for library in libraries.info())
        return solve(*arguments)

    monkeypatch.setattr(np.linalg, "solve", counting_solve)
    with libraries.limit(limits=2):
        remove(room(talkers[0], 0.1), talkers[0])
    assert threads == {1}
