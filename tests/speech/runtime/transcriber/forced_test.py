import itertools

import numpy as np
import pytest

from gossamer.speech.runtime.transcriber import forced


def align(table, labels):
    """Alignment in a table of log probabilities, [frames, labels + 1, vocabulary]."""

    def joiner(encoded, predicted):
        return [table[encoded[:, 0], predicted[:, 0]]]

    return forced.align(joiner, *(np.arange(n)[:, None] for n in table.shape[:2]), labels)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_the_path_is_the_best_of_all(seed):
    generator = np.random.default_rng(seed)
    table, labels = generator.normal(size=(6, 5, 4)), generator.integers(1, 4, 4).tolist()

    def score(frames):
        blanks = sum(table[t, np.searchsorted(frames, t, "right"), 0] for t in range(6))
        return blanks + table[frames, range(4), labels].sum()

    paths = itertools.combinations_with_replacement(range(6), 4)
    assert align(table, labels) == list(max(paths, key=score))


@pytest.mark.slow
def test_the_band_follows_a_long_text_and_tells_when_it_is_not_spoken():
    frames = np.arange(1, 1000, 2)
    table = np.zeros((1000, 501, 2))
    table[..., 1] = -5
    assert align(table, [1] * 500) is None
    table[frames, range(500)] = [-5, 1]
    assert align(table, [1] * 500) == frames.tolist()
