"""The CTC loss, against an enumeration of all alignments."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer import speech, testing

from ...arrays import draw

LOGITS = draw(3, 4, 3, seed=0)
LENGTHS = 4, 3, 2
PADDINGS = np.arange(4) >= np.array(LENGTHS)[:, None]
LABELS = np.int32([[1, 2], [2, 2], [1, 1]])  # The last row would need three frames.


def enumerate_alignments(logits, labels):
    probabilities = np.exp(logits) / np.exp(logits).sum(-1, keepdims=True)
    return sum(
        probabilities[range(len(path)), path].prod()
        for path in itertools.product(range(3), repeat=len(logits))
        if [label for label, _ in itertools.groupby(path) if label] == labels.tolist()
    )


def total(logits, paddings=PADDINGS, labels=LABELS):
    losses = speech.ctc_loss(logits, paddings, labels, labels == 0)
    return losses.sum(), losses


def test_the_loss_sums_all_alignments_and_is_zero_where_there_is_none():
    logits = np.where(PADDINGS[..., None], np.nan, LOGITS)
    gradients, losses = jax.jit(jax.grad(total, has_aux=True))(logits)
    expected = [enumerate_alignments(LOGITS[i, : LENGTHS[i]], LABELS[i]) for i in range(3)]
    # Logarithms and exponentials of four frames, in float32.
    np.testing.assert_allclose(jnp.exp(-losses[:2]), expected[:2], rtol=1e-5)
    assert expected[2] == losses[2] == 0
    assert np.isfinite(gradients).all()
    assert not gradients[2].any()


@pytest.mark.slow
def test_a_step_with_it_is_the_same_on_devices():
    def step(logits, paddings, labels):
        return logits - 0.1 * jax.grad(total, has_aux=True)(logits, paddings, labels)[0]

    def train(wrap):
        return wrap(step)(*(np.stack([x, x[::-1]]) for x in (LOGITS, PADDINGS, LABELS)))

    testing.assert_same_on_devices(train, 2)
