"""The banded loss against a sum over every alignment that stays in the band."""

import functools
import itertools

import chex
import hypothesis
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import strategies

from gossamer.speech.training.banded_loss import band_starts, banded_transducer_loss, ctc_centers
from gossamer.speech.training.transducer_loss import joint_transducer_loss

from ...arrays import draw

FRAMES, LABELS = (6, 4), (5, 3)
VECTORS = tuple(draw(2, 2, 6, 4))
TEXTS = np.random.default_rng(1).integers(1, 4, (2, 5))
CENTERS = np.array([[0, 3, 1, 2, 5, 5], [0, 0, 0, 0, 9, 9]])


def paddings(lengths, size):
    return (np.arange(size) >= np.array(lengths)[:, None]).astype(np.float32)


REST = paddings(FRAMES, 6), TEXTS, paddings(LABELS, 5)


def banded(width, vectors):
    return banded_transducer_loss(jnp.add, *vectors, *REST, centers=CENTERS, width=width)


def enumerated(row, starts, width):
    log_probs = np.asarray(jax.nn.log_softmax(VECTORS[0][row][:, None] + VECTORS[1][row][None]))
    steps, probability = FRAMES[row] + LABELS[row], 0.0
    for places in itertools.combinations(range(steps - 1), LABELS[row]):
        t, u, total = 0, 0, 0.0
        for step in range(steps):
            symbol = TEXTS[row, u] if step in places else 0
            total += log_probs[t, u, symbol] if 0 <= u - starts[t] < width else -np.inf
            t, u = (t, u + 1) if symbol else (t + 1, u)
        probability += np.exp(total)
    return -np.log(probability)


@pytest.mark.release
@pytest.mark.parametrize("width", [2, 3])
def test_it_sums_the_alignments_in_the_band(width):
    starts = np.asarray(band_starts(CENTERS, REST[0], REST[2], width))
    expected = [enumerated(row, starts[row], width) for row in range(2)]
    np.testing.assert_allclose(jax.jit(banded, static_argnums=0)(width, VECTORS), expected, 1e-5)


def test_a_wide_band_gives_the_whole_loss_and_its_gradient():
    def whole(vectors):
        return joint_transducer_loss(jnp.add, *vectors, *REST)

    found, expected = (
        jax.jit(jax.value_and_grad(lambda x, loss=loss: loss(x).sum()))(VECTORS)
        for loss in (functools.partial(banded, 16), whole)
    )
    chex.assert_trees_all_close(found, expected, rtol=1e-7, atol=1e-5)


@pytest.mark.release
@hypothesis.given(
    strategies.lists(strategies.integers(-5, 30), min_size=8, max_size=8),
    strategies.integers(1, 8),
    strategies.integers(0, 20),
)
def test_bands_hold_an_alignment_whatever_the_centers(centers, frames, labels):
    hypothesis.assume(labels <= 3 * frames)
    rest = paddings([frames], 8), paddings([labels], 20)
    starts = np.asarray(band_starts(np.array([centers]), *rest, 4))[0, :frames]
    assert starts[0] == 0
    assert set(np.diff(starts)) <= {0, 1, 2, 3}
    assert starts[-1] <= labels < starts[-1] + 4


@pytest.mark.release
def test_centers_count_the_labels_written_also_after_one_that_was_not_heard():
    logits = 10 * jax.nn.one_hot(jnp.array([[0, 1, 0, 0, 2, 0, 1, 0]]), 4)
    logits = logits.at[0, :, 3].set(-30).at[0, 3, 3].set(-20)
    rest = jnp.zeros((1, 8)), jnp.array([[1, 3, 2, 1]]), jnp.zeros((1, 4))
    assert ctc_centers(logits, *rest).tolist() == [[0, 1, 1, 2, 3, 3, 4, 4]]


@pytest.mark.release
def test_centers_leave_padding_alone_and_spread_a_text_that_is_too_long():
    logits = 10 * jax.nn.one_hot(jnp.array([[0, 1, 0, 1], [0, 0, 0, 0]]), 2).at[0, 3].mul(2)
    rest = paddings([3, 2], 4), jnp.ones((2, 4), int), paddings([1, 4], 4)
    centers = ctc_centers(logits, *rest)
    assert centers[0, :3].tolist() == [0, 1, 1]
    assert centers[1, :2].tolist() == [2, 4]


@pytest.mark.release
def test_without_frames_the_loss_is_zero_and_its_gradient_finite():
    rest = paddings([0, 0], 6), *REST[1:]

    def loss(vectors):
        return banded_transducer_loss(jnp.add, *vectors, *rest, centers=CENTERS, width=2).mean()

    value, gradient = jax.jit(jax.value_and_grad(loss))(VECTORS)
    assert value == 0
    assert np.isfinite(gradient).all()


@pytest.mark.slow
@pytest.mark.parametrize(("max_frames", "width"), [(12, 3), (4, 5), (4, 1)])
def test_a_text_too_long_for_its_band_costs_what_its_alignments_do(max_frames, width):
    frames, labels = [4, 1, 1, 3, 4], [18, 18, 7, 17, 2]
    texts = np.random.default_rng(0).integers(1, 8, (5, 18))
    rest = paddings(frames, max_frames), texts, paddings(labels, 18)

    def banded(*vectors):
        centers = ctc_centers(vectors[0], *rest)
        return banded_transducer_loss(jnp.add, *vectors, *rest, centers=centers, width=width)

    def whole(*vectors):
        return joint_transducer_loss(jnp.add, *vectors, *rest)

    def evaluate(loss, *vectors):
        losses, pull_back = jax.vjp(loss, *vectors)
        return losses, pull_back(jnp.ones(5))

    vectors = draw(5, max_frames, 8), draw(5, 19, 8, seed=1)
    (found, gradients), (expected, expected_gradients) = (
        jax.jit(evaluate, static_argnums=0)(loss, *vectors) for loss in (banded, whole)
    )
    assert np.all(found > expected - 1e-4)  # No alignment counts twice.
    assert np.all(found < 1.5 * expected)
    # One frame has one alignment. Its sum of 19 terms is rounded in another order.
    np.testing.assert_allclose(found[1:3], expected[1:3], rtol=1e-5)
    for ours, theirs in zip(gradients, expected_gradients, strict=True):
        np.testing.assert_allclose(ours[1:3], theirs[1:3], atol=1e-4)
