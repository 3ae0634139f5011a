import numpy as np

from gossamer.speech.audio.excerpts import regroup


def test_cores_make_up_the_recording_and_have_their_margins():
    found = list(regroup(np.array_split(np.arange(35), 9), 10, 2))
    assert [(samples[0], samples[-1]) for samples, _ in found] == [(0, 11), (8, 21), (18, 34)]
    assert np.concatenate([samples[core] for samples, core in found]).tolist() == list(range(35))
