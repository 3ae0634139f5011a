"""The loss on listed nodes against the loss on all logits."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer.speech.training.sparse_loss import sparse_transducer_loss
from gossamer.speech.training.transducer_loss import transducer_loss

BLANK, FRAMES, LENGTHS = 5, np.array([30, 17, 9, 0]), np.array([8, 3, 0, 2])
PADDINGS, LABEL_PADDINGS = (
    (np.arange(max(x)) >= x[:, None]).astype(np.float32) for x in (FRAMES, LENGTHS)
)
LABELS = np.random.default_rng(0).integers(BLANK, size=LABEL_PADDINGS.shape)
TARGETS = PADDINGS, LABELS, LABEL_PADDINGS, BLANK


def join(weight, frames, prefixes):
    return jnp.tanh(frames + prefixes) @ weight


def draw(durations, *learners):
    random, logits = np.random.default_rng(1), BLANK + 1 + len(durations or ())
    shapes = (6, logits), (4, 30, 6), (4, 9, 6)
    return [2 * random.normal(size=learners + shape).astype(np.float32) for shape in shapes]


def with_gradient(function):
    def run(*inputs):
        losses, pull_back = jax.vjp(function, *inputs)
        return losses, *pull_back(jnp.array([1.0, -2.0, 1e-6, 4.0]))

    return jax.jit(jax.vmap(run))


@pytest.mark.release
@pytest.mark.parametrize("durations", [None, (0, 1, 2, 4)])
def test_learners_get_the_loss_and_gradient_of_all_logits(durations):
    def sparse(*inputs):
        return sparse_transducer_loss(join, *inputs, *TARGETS, durations=durations)

    def dense(weight, encoded, predicted):
        logits = join(weight, encoded[:, :, None], predicted[:, None])
        return transducer_loss(logits, *TARGETS, durations=durations)

    inputs = draw(durations, 2)
    (losses, *gradients), (expected, *wanted) = (with_gradient(f)(*inputs) for f in (sparse, dense))
    np.testing.assert_allclose(losses, expected, rtol=1e-5)
    for found, exact in zip(gradients, wanted, strict=True):
        assert np.linalg.norm(found - exact) < 1e-3 * np.linalg.norm(exact)
    # The threshold is one of posteriors, whatever weight a row has in the loss.
    assert np.linalg.norm((gradients[1] - wanted[1])[:, 2]) < 1e-3 * np.linalg.norm(wanted[1][:, 2])


@pytest.mark.release
def test_the_joiner_skips_padding_and_then_the_improbable_nodes():
    seen = []

    def counting(weight, frames, prefixes):
        jax.debug.callback(lambda: seen.append(len(frames)))
        return join(weight, frames, prefixes)

    def loss(*inputs):
        return sparse_transducer_loss(counting, *inputs, *TARGETS).sum()

    weight, *others = draw(None)
    jax.block_until_ready(jax.jit(jax.grad(loss))(10 * weight, *others))
    jax.effects_barrier()
    assert seen == [128] * (3 + 1)  # 347 of 1,080 nodes are no padding, and a path has 67
