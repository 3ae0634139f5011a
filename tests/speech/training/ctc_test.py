"""The CTC loss, against an enumeration of all alignments and against optax."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossamer import speech, testing

from ...arrays import draw
from ...cli._devices.stand_ins import as_on_a_gpu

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


@pytest.fixture(params=["cpu", "gpu"])
def either_platform(request, monkeypatch):
    """Runs a test once more with the recursion of an accelerator."""
    if request.param == "gpu":
        monkeypatch.setattr(jax.lax, "platform_dependent", as_on_a_gpu)
    jax.clear_caches()


@pytest.mark.release
@pytest.mark.usefixtures("either_platform")
@pytest.mark.parametrize(("blank_id", "scale"), [(0, 3.0), (-1, 0.0)])  # Equal logits make ties.
def test_two_derivatives_are_those_of_optax(blank_id, scale):
    # Repeats, no labels, no frames, and padding that equals the last label or is out of range.
    labels = np.int32([[1, 1, 2, 1], [2, 1, 1, 1], [9, 9, 9, 9], [1, 2, -7, 2], [0, 0, 0, 0]])
    label_paddings = 1.0 * (np.arange(4) >= np.array([[4], [2], [0], [2], [0]]))
    paddings = 1.0 * (np.arange(11) >= np.array([[11], [7], [5], [2], [0]]))
    logits, direction = (np.float64(draw(5, 11, 4, seed=seed)) for seed in (1, 2))

    def differentiate(loss, labels, blank_id):
        def weighted(logits):
            losses = loss(logits, paddings, labels, label_paddings, blank_id=blank_id)
            return losses @ np.arange(1.0, 6.0)

        return jax.jit(jax.value_and_grad(weighted))

    with jax.enable_x64():
        point, step = scale * logits, 1e-5
        ours = differentiate(speech.ctc_loss, labels, blank_id)
        found, found_slopes = jax.jvp(ours, (point,), (direction,))
        theirs = differentiate(optax.ctc_loss, labels % 4, blank_id % 4)
        expected, above, below = (theirs(point + x * direction) for x in (0, step, -step))
        for part in range(2):  # the loss and its gradient
            np.testing.assert_allclose(found[part], expected[part], atol=1e-10)
            # optax's own second derivatives are wrong at ties. A central difference is good to
            # the float64 error of the loss over the step.
            slope = (above[part] - below[part]) / (2 * step)
            np.testing.assert_allclose(found_slopes[part], slope, atol=1e-7)


@pytest.mark.release
@pytest.mark.usefixtures("either_platform")
def test_masked_symbols_and_a_batch_without_labels():
    logits = np.concatenate([LOGITS, np.full((3, 4, 1), -np.inf, np.float32)], axis=2)
    differentiate = jax.jit(jax.grad(total, has_aux=True))
    (masked, _), (plain, _) = differentiate(logits), differentiate(LOGITS)
    np.testing.assert_allclose(masked, np.pad(plain, ((0, 0), (0, 0), (0, 1))), atol=1e-6)
    _, losses = differentiate(LOGITS, PADDINGS, LABELS[:, :0])
    only_blanks = -np.sum(jax.nn.log_softmax(LOGITS)[..., 0] * ~PADDINGS, axis=1)
    np.testing.assert_allclose(losses, only_blanks, rtol=1e-6)


@pytest.mark.release
@pytest.mark.usefixtures("either_platform")
def test_a_step_with_it_is_the_same_on_devices():
    def step(logits, paddings, labels):
        return logits - 0.1 * jax.grad(total, has_aux=True)(logits, paddings, labels)[0]

    def train(wrap):
        return wrap(step)(*(np.stack([x, x[::-1]]) for x in (LOGITS, PADDINGS, LABELS)))

    testing.assert_same_on_devices(train, 2)
