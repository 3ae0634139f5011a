"""The searches with durations, on the host and in JAX, against the enumeration of all paths."""

import collections
import functools
import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.special import log_softmax

from gossamer.speech.decoding import beam_search, greedy_decode
from gossamer.speech.runtime.transcriber.numpy_beam import BeamSearch
from gossamer.speech.runtime.transcriber.numpy_greedy import GreedySearch
from gossamer.speech.runtime.transcriber.scorers import InternalRatio, TextBias

from .numpy_beam_test import SIZE, VOCABULARY, Recurrent, check, read

DURATIONS = (0, 1, 3)


class Case:
    """A random transducer with durations, and an utterance."""

    def __init__(self, seed, num_frames):
        random = np.random.default_rng(seed)
        self.predictor = Recurrent(seed, SIZE)
        self.output = random.normal(size=(SIZE, VOCABULARY + len(DURATIONS))).astype(np.float32)
        self.encoded = 2 * random.normal(size=(num_frames, SIZE)).astype(np.float32)

    def joiner(self, *, encoded, predicted):
        logits = np.tanh(encoded + predicted) @ self.output
        return [log_softmax(part, axis=1) for part in np.split(logits, [VOCABULARY], axis=1)]

    def on_host(self, search_class=BeamSearch, parts=1, **options):
        search = search_class(self.predictor, self.joiner, durations=DURATIONS, **options)
        for number, part in enumerate(np.array_split(self.encoded, parts), start=1):
            search.feed(part, is_last=number == parts)
        return search.best(options.get("nbest", 1))

    def in_jax(self, search, **options):
        networks = {
            "predictor_step": functools.partial(self.predictor.step, jnp),
            "joiner": lambda encoded, predicted: jnp.tanh(encoded + predicted) @ self.output,
            "initial_state": jnp.zeros((1, SIZE)),
        }
        run = functools.partial(search, durations=DURATIONS, **networks, **options)
        padded = np.pad(self.encoded, ((0, 2), (0, 0)))[None]
        return jax.jit(run)(padded, (np.arange(padded.shape[1]) >= len(self.encoded))[None])

    def enumerate(self):
        """The total log probability of each text, of up to two labels."""
        totals = collections.defaultdict(float)

        def walk(frame, labels, vector, state, probability):
            if frame >= len(self.encoded):
                totals[labels] += probability
                return
            (of_labels,), (of_durations,) = self.joiner(
                encoded=self.encoded[[frame]], predicted=vector
            )
            for label in range(1 if len(labels) == 2 else VOCABULARY):
                after = self.predictor.step(np, [label], state) if label else (vector, state)
                for duration, log_prob in zip(DURATIONS, of_durations, strict=True):
                    step = duration if label else max(duration, 1)
                    further = probability * math.exp(of_labels[label] + log_prob)
                    walk(frame + step, labels + (label,) * bool(label), *after, further)

        walk(0, (), *self.predictor.step(np, [0], np.zeros((1, SIZE))), 1.0)
        return {labels: math.log(total) for labels, total in totals.items()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_wide_beam_sums_all_paths(seed):
    case = Case(seed, num_frames=3)
    found = case.on_host(beam=1100, nbest=1100, max_symbols_per_frame=2)  # 1,093 texts at most
    short = {tuple(x.labels): x.score for x in found if len(x.labels) <= 2}
    assert short == pytest.approx(case.enumerate(), abs=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(3))
def test_a_narrow_beam_is_that_of_jax_also_in_parts(seed):
    case = Case(seed, num_frames=14)
    expected = read(case.in_jax(beam_search, beam=5, nbest=3))
    for parts in 1, 5:
        check(case.on_host(parts=parts, beam=5, nbest=3), expected)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("limit", [2, None])
def test_greedy_search_is_that_of_jax_also_in_parts(seed, limit):
    case = Case(seed, num_frames=30)
    found = case.in_jax(greedy_decode, max_symbols_per_frame=limit)
    expected = read([leaf[:, None] for leaf in found])
    for parts in 1, 11:
        check(case.on_host(GreedySearch, parts, max_symbols_per_frame=limit), expected)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_one_hypothesis_with_one_duration_is_greedy(seed):
    case = Case(seed, num_frames=30)
    (found,), (greedy,) = case.on_host(beam=1, all_durations=False), case.on_host(GreedySearch)
    assert (found.labels, found.frames) == (greedy.labels, greedy.frames)


@pytest.mark.slow
def test_recombination_saves_work_and_ends_with_a_text():
    rows = np.zeros(2)
    for seed, (place, options) in itertools.product(range(8), enumerate([{}, {"context": 1}])):
        case = Case(seed, num_frames=40)
        (best,) = case.on_host(beam=8, prune=5.0, **options)
        assert best.score > -math.inf
        assert best.frames == sorted(best.frames)
        rows[place] += case.predictor.rows
    assert rows[1] < rows[0]


def test_a_ratio_is_its_formula_but_never_favors_the_blank():
    heard, external, unheard = log_softmax(np.random.default_rng(0).normal(size=(3, 5, 9)), axis=2)
    formula = 0.5 * external[:, 1:] - 0.2 * log_softmax(unheard[:, 1:], axis=1)
    generous, strict = (
        InternalRatio(None, 0.5, 0.2, reward, None).gains(heard, external, unheard)
        for reward in (3, -3)
    )
    np.testing.assert_allclose(generous, formula + 3)
    np.testing.assert_allclose(np.ptp(strict - formula, axis=1), 0, atol=1e-9)
    np.testing.assert_allclose(np.exp(heard[:, 1:] + strict).sum(1), np.exp(heard[:, 1:]).sum(1))


def test_a_bias_adds_what_the_whole_text_earns():
    def advance(state, text):
        return state + text, 0.7 * (state + text).endswith("ab") - (text == "\n") * len(state) / 10

    case = Case(0, num_frames=2)
    options = {"beam": 40, "nbest": 40, "max_symbols_per_frame": 1}
    plain = {tuple(x.labels): x.score for x in case.on_host(**options)}
    for labels, _, score in case.on_host(bias=TextBias(advance, ["", *"abc"]), **options):
        earned = 0.7 * (labels == [1, 2]) - len(labels) / 10
        assert score == pytest.approx(plain[tuple(labels)] + earned, abs=1e-5)


@pytest.mark.parametrize("durations", [(), (0, -1), (0.5,)])
def test_durations_are_frames(durations):
    with pytest.raises(ValueError, match="numbers of frames"):
        GreedySearch(None, None, durations=durations)
