"""The regularizers against their papers' definitions, written out in plain Python.

Each transcription lists every outcome of a small case with its probability. It shares no random
draws with the library, whose outcomes on many copies of that case must follow this law.
"""

import collections
import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.stats

from gossamer.speech import bernoulli_switchout, nbest_smooth, top_k_sampling
from gossamer.speech.features import drop_and_insert, length_perturb
from gossamer.speech.training.label_noise_variants import switchout

COPIES = 10_000
ALPHABET = (1, 2, 3)
TRUTH = (2, 1, 3)


def copies(sequence):
    """Rows of a sequence with one padded place, and their paddings."""
    rows = np.tile(np.int32([*sequence, 0]), (COPIES, 1))
    return rows, np.float32(rows == 0)


def follows(law, rows, paddings):
    """Pearson's test, which rejects the right law for one key in ten thousand."""
    assert sum(law.values()) == pytest.approx(1)
    rows, is_valid = np.asarray(rows), np.asarray(paddings) == 0
    assert not rows[~is_valid].any()
    counts = collections.Counter(tuple(x[y].tolist()) for x, y in zip(rows, is_valid, strict=True))
    if not set(counts) <= set(law):
        return False
    expected = [COPIES * chance for chance in law.values()]
    return scipy.stats.chisquare([counts[outcome] for outcome in law], expected).pvalue > 1e-4


def test_switchout_is_section_3_1_of_2108_10803(key):
    tau, size = 2.0, len(TRUTH)
    law = collections.Counter()
    for n in range(size + 1):
        p_n = math.exp(-n / tau) / sum(math.exp(-m / tau) for m in range(size + 1))
        for outcome in itertools.product(ALPHABET, repeat=size):
            law[outcome] += p_n * math.prod(
                1 - n / size if new == old else n / size / (len(ALPHABET) - 1)
                for new, old in zip(outcome, TRUTH, strict=True)
            )
    labels, paddings = copies(TRUTH)
    options = {"vocabulary_size": 4, "temperature": tau}
    assert follows(law, bernoulli_switchout(key, labels, paddings, **options), paddings)
    assert not follows(law, switchout(key, labels, paddings, **options), paddings)


# A language model of the whole prefix: logits by the sum of its labels. The blank leads in all.
LOGITS = np.random.default_rng(1).normal(size=(10, 4)) + np.array([[9, 0, 0, 0]])


def sample(key, **options):
    def step(last, total):
        return jnp.asarray(LOGITS)[total + last], total + last

    model = {"language_model_step": step, "initial_state": np.zeros(COPIES, np.int32)}
    return jax.jit(lambda *batch: top_k_sampling(*batch, **model, **options))(key, *copies(TRUTH))


def test_scheduled_sampling_is_section_3_2_of_2108_10803(key):
    p, k = 0.6, 2

    def law_after(history):
        law = {(): 1.0}
        for true_label in TRUTH:
            longer = collections.Counter()
            for prefix, chance in law.items():
                longer[*prefix, true_label] += chance * p
                logits = LOGITS[sum(history(prefix))]
                for label in sorted(ALPHABET, key=logits.item, reverse=True)[:k]:
                    longer[*prefix, label] += chance * (1 - p) / k
            law = longer
        return law

    sampled = sample(key, rate=1 - p, top_k=k), copies(TRUTH)[1]
    assert follows(law_after(lambda perturbed: perturbed), *sampled)
    assert not follows(law_after(lambda perturbed: TRUTH[: len(perturbed)]), *sampled)


@pytest.mark.parametrize("top_k", [0, 4])
def test_the_candidates_must_exist(key, top_k):
    with pytest.raises(ValueError, match=f"`top_k` must be from 1 to the 3 labels.*got {top_k}"):
        sample(key, top_k=top_k)


def runs(frames, share, longest):
    """All equally likely ways to choose a share of the frames, and a length for each."""
    number = math.floor(share * len(frames) + 0.5)
    return [
        dict(zip(places, lengths, strict=True))
        for places in itertools.combinations(range(len(frames)), number)
        for lengths in itertools.product(range(1, longest + 1), repeat=number)
    ]


def drop_frames(frames, lengths):
    dropped = {start + offset for start in lengths for offset in range(lengths[start])}
    return tuple(frame for place, frame in enumerate(frames) if place not in dropped)


def insert_frames(frames, lengths):
    result = ()
    for place, frame in enumerate(frames):
        result += (frame,) + (0,) * lengths.get(place, 0)
    return result


FRAMES = (1, 2, 3, 4, 5)
SIZES = {"drop_fraction": 0.4, "drop_run": 2, "insert_fraction": 0.3, "insert_run": 3}


def algorithm_1(p_s, p_p):
    law = {FRAMES: 1.0}
    for change, p, share, longest in ((drop_frames, p_s, 0.4, 2), (insert_frames, p_p, 0.3, 3)):
        after = collections.Counter()
        for frames, chance in law.items():
            after[frames] += chance * (1 - p)
            choices = runs(frames, share, longest)
            for lengths in choices:
                after[change(frames, lengths)] += chance * p / len(choices)
        law = after
    return law


def test_length_perturbation_is_algorithm_1_of_2203_15176(key):
    frames, paddings = copies(FRAMES)
    options = SIZES | {"drop_probability": 0.7, "insert_probability": 0.5}
    found, paddings = drop_and_insert(key, np.float32(frames[..., None]), paddings, **options)
    assert follows(algorithm_1(0.7, 0.5), np.asarray(found)[..., 0], paddings)


@pytest.mark.release
def test_one_draw_for_both_steps_is_not_that_algorithm(key):
    frames, paddings = copies(FRAMES)
    options = SIZES | {"probability": 0.7, "drawn_runs": True}
    found, paddings = length_perturb(key, np.float32(frames[..., None]), paddings, **options)
    assert not follows(algorithm_1(0.7, 0.7), np.asarray(found)[..., 0], paddings)


def test_nbest_smoothing_is_equation_3_of_2203_15176(key):
    epsilon, hypotheses = 0.3, [TRUTH, (2, 1), (2, 1, 3, 3, 1)]
    law = collections.Counter({TRUTH: 1 - epsilon})
    for hypothesis in hypotheses:
        law[hypothesis] += epsilon / len(hypotheses)
    others = np.tile([np.pad(x, (0, 5 - len(x))) for x in hypotheses], (COPIES, 1, 1))
    smoothed = nbest_smooth(
        key, *copies(TRUTH), others, np.float32(others == 0), probability=epsilon
    )
    assert follows(law, *smoothed)
