"""The search and the timing against enumeration, with a decoder that is a table."""

import itertools
from types import SimpleNamespace

import numpy as np
import pytest
import scipy.special

from gossamer.speech.recognizers.whisper import _search, _timing

END = 3
PREFIXES = [[9, 8], [7, 6, 9, 8]]
TOKENS = SimpleNamespace(end=END, penalties=lambda is_first=False: None)


class Table:
    """Log probabilities by the text that a hypothesis sees in the cache; three tokens long."""

    def __init__(self, beam):
        self.beam, self.next_slot, self.cache = beam, 0, {}

    def read(self, prefixes):
        for window, prefix in enumerate(prefixes):
            self.cache |= {(window, slot): token for slot, token in enumerate(prefix)}
        self.next_slot = max(map(len, prefixes))

    @staticmethod
    def predict(window, text):
        logits = np.random.default_rng([window, 1, *text]).normal(size=4)
        return scipy.special.log_softmax(logits + 50 * np.eye(4)[END] * (2 * (len(text) == 3) - 1))

    def step(self, rows, penalties):
        found = np.zeros((len(rows), self.beam, 4))
        for window, row in enumerate(rows):
            for place, (token, slots) in enumerate(row):
                self.cache[window, self.next_slot + place] = token
                seen = [*(self.cache[window, x] for x in slots), token]
                assert seen[: len(PREFIXES[window])] == PREFIXES[window]
                found[window, place] = self.predict(window, seen[len(PREFIXES[window]) :])
        self.next_slot += self.beam
        return found


@pytest.mark.slow
def test_a_wide_beam_ranks_all_texts_of_each_window_and_one_is_greedy():
    def score(window, text):
        return sum(Table.predict(window, text[:x])[token] for x, token in enumerate((*text, END)))

    wide, greedy = (_search.search(Table(x), TOKENS, PREFIXES, [9, 9], None) for x in (27, 1))
    for window in range(2):
        texts = sorted(itertools.product(range(3), repeat=3), key=lambda x: -score(window, x))
        assert [x.tokens for x in wide[window]] == texts
        assert wide[window][0].score == pytest.approx(score(window, texts[0]))
        (text,) = (x.tokens for x in greedy[window])
        assert [Table.predict(window, text[:x]).argmax() for x in range(3)] == [*text]


@pytest.mark.parametrize(
    ("tokens", "period"),
    [
        ([1] * 14, 0),
        ([1] * 15, 1),
        ([9] + [1, 2, 3] * 5, 3),
        ([1, 2, 3] * 4, 0),
        ([*range(9)] * 2, 0),
        ([*range(9)] * 3, 9),
    ],
)
def test_loops(tokens, period):
    assert _search.find_loop(tokens) == period


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_warping_finds_the_best_division(seed):
    scores = np.random.default_rng(seed).normal(size=(4, 7))

    def total(starts):
        return sum(
            row[a:b].sum() for row, a, b in zip(scores, starts, [*starts[1:], 7], strict=True)
        )

    divisions = ((0, *x) for x in itertools.combinations_with_replacement(range(8), 3))
    assert total(_timing.warp(scores)) == pytest.approx(max(map(total, divisions)))
