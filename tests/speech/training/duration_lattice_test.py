"""The loss of tokens and durations against the enumeration of all alignments."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.speech.training.transducer_loss import joint_transducer_loss, transducer_loss

BLANK, LABELS = 3, np.array([[0, 2], [1, 1], [2, 0], [1, 2]])
FRAMES, LENGTHS = np.array([4, 3, 2, 1]), np.array([2, 1, 0, 2])
PADDINGS, LABEL_PADDINGS = (
    (np.arange(max(x)) >= x[:, None]).astype(np.float32) for x in (FRAMES, LENGTHS)
)


def alignments(frames, labels, durations, frame=0, node=0):
    """Lists of (frame, node, token, index of the duration), which a blank ends exactly."""
    for index, duration in enumerate(durations):
        if duration and frame + duration == frames and node == len(labels):
            yield [(frame, node, BLANK, index)]
        if frame + duration >= frames:
            continue
        for token in [BLANK] * (duration > 0) + [*labels[node : node + 1]]:
            after = frame + duration, node + (token != BLANK)
            for rest in alignments(frames, labels, durations, *after):
                yield [(frame, node, token, index), *rest]


def enumerated(logits, durations):
    of_tokens, of_durations = map(jax.nn.log_softmax, jnp.split(logits, [BLANK + 1], axis=-1))
    losses = []
    for row, (frames, length) in enumerate(zip(FRAMES, LENGTHS, strict=True)):
        paths = [*alignments(frames, LABELS[row, :length], durations)]
        uses = [np.zeros((len(paths), *x.shape[1:])) for x in (of_tokens, of_durations)]
        for number, path in enumerate(paths):
            for frame, node, token, index in path:
                uses[0][number, frame, node, token] = uses[1][number, frame, node, index] = 1
        scores = jnp.tensordot(uses[0], of_tokens[row], 3)
        scores += jnp.tensordot(uses[1], of_durations[row], 3)
        losses.append(-jax.nn.logsumexp(scores) if paths else 1e5)
    return jnp.array(losses)


def with_gradient(function, *inputs):
    def run(*inputs):
        losses, pull_back = jax.vjp(function, *inputs)
        return losses, *pull_back(jnp.arange(1.0, 5.0))

    return jax.jit(run)(*inputs)


@pytest.mark.release
@pytest.mark.parametrize("durations", [(0, 1, 2, 3, 4), (3, 0, 1), (1, 2)])
def test_loss_and_gradient_are_those_of_all_alignments(durations):
    logits = 2 * jax.random.normal(jax.random.key(0), (4, 4, 3, BLANK + 1 + len(durations)))
    arguments = PADDINGS, LABELS, LABEL_PADDINGS, BLANK
    ours = with_gradient(lambda x: transducer_loss(x, *arguments, durations=durations), logits)
    expected = with_gradient(lambda x: enumerated(x, durations), logits)
    for found, wanted in zip(ours, expected, strict=True):
        np.testing.assert_allclose(found, wanted, rtol=1e-5, atol=1e-5)


@pytest.mark.release
def test_tiles_change_nothing():
    random, arguments = np.random.default_rng(0), (PADDINGS, LABELS, LABEL_PADDINGS, BLANK)
    inputs = [random.normal(size=x).astype("f4") for x in ((4, 4, 5), (4, 3, 5), (5, BLANK + 4))]

    def whole(encoded, predicted, head):
        logits = jnp.tanh(encoded[:, :, None] + predicted[:, None]) @ head
        return transducer_loss(logits, *arguments, durations=(0, 1, 2))

    def tiled(encoded, predicted, head):
        joined = lambda x, y: jnp.tanh(x + y) @ head, encoded, predicted
        return joint_transducer_loss(*joined, *arguments, frames_per_tile=3, durations=(0, 1, 2))

    for found, wanted in zip(*(with_gradient(f, *inputs) for f in (tiled, whole)), strict=True):
        np.testing.assert_allclose(found, wanted, rtol=1e-4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("durations", [(), (0,), (1, 1), (-1, 1)])
def test_useless_durations_are_refused(durations):
    with pytest.raises(ValueError, match="`durations` must"):
        transducer_loss(
            jnp.zeros((4, 4, 3, 6)), PADDINGS, LABELS, LABEL_PADDINGS, durations=durations
        )
