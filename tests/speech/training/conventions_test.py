"""The losses and the label noise accept other toolkits' joiners, blanks and precision."""

import functools
import itertools

import chex
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from gossamer import speech
from gossamer.speech.training import label_noise_variants
from gossamer.speech.training.banded_loss import banded_transducer_loss, ctc_centers
from gossamer.speech.training.joiner_modules import prepare_joiner
from gossamer.speech.training.joiner_tiles import read_tiles
from gossamer.speech.training.sparse_loss import sparse_transducer_loss
from gossamer.speech.training.transducer_loss import arc_log_probs, transducer_loss

pytestmark = pytest.mark.slow

# All frames are equal, so only dropout can make their logits differ.
ENCODED, PREDICTED = np.ones((1, 6, 32), np.float32), np.ones((1, 3, 32), np.float32)
# JAX remembers how it narrowed an int64 array, also for a later test in float64.
LABELS = np.array([[1, 2]], np.int32)
TARGETS = np.zeros((1, 6)), LABELS, np.zeros((1, 2))


def normal(*shape):
    return np.random.default_rng(shape).standard_normal(shape, np.float32)


def blanks_by_frame(joiner, frames_per_tile=2):
    """Calls a joiner as `joint_transducer_loss` does, but keeps the frames apart."""
    joiner, num_logits = prepare_joiner(joiner, ENCODED[:, :1, None], PREDICTED[:, None])
    read = functools.partial(arc_log_probs, labels=LABELS)
    arcs = read_tiles(
        read, joiner, ENCODED, PREDICTED, num_logits=num_logits, frames_per_tile=frames_per_tile
    )
    return arcs.blank[0, :, 0]


@pytest.mark.parametrize("make_key", [jax.random.key, jax.random.PRNGKey])
def test_a_linen_joiner_is_initialized_and_draws_a_mask_for_each_tile(make_key):
    class Model(nn.Module):
        @nn.compact
        def __call__(self):
            output, dropout = nn.Dense(5), nn.Dropout(0.5, deterministic=False)
            return blanks_by_frame(lambda h, g: output(dropout(h + g)))

    variables = jax.jit(Model().init)(make_key(0))
    assert list(variables["params"]) == ["Dense_0"]
    assert len(np.unique(jax.jit(Model().apply)(variables, rngs={"dropout": make_key(1)}))) == 6


def test_a_linen_layer_created_in_each_call_is_an_error(key):
    class Model(nn.Module):
        @nn.compact
        def __call__(self):
            return blanks_by_frame(lambda h, g: nn.Dense(5)(h + g))

    with pytest.raises(ValueError, match="`joiner` creates a new linen layer"):
        jax.eval_shape(Model().init, key)


@pytest.fixture
def module(nnx):
    class Joiner(nnx.Module):
        def __init__(self, rngs):
            self.dropout, self.output = nnx.Dropout(0.5, rngs=rngs), nnx.Linear(32, 5, rngs=rngs)
            self.norm, self.rngs = nnx.BatchNorm(32, rngs=rngs), rngs

        def __call__(self, frames, prefixes, rngs=None):
            return self.output(self.dropout(frames + prefixes, rngs=rngs))

        def normalized(self, frames, prefixes):
            return self.output(self.norm(frames + prefixes))

    return Joiner(nnx.Rngs(0))


@pytest.mark.release
@pytest.mark.parametrize(
    "select",
    [lambda x: x, lambda x: x.__call__, lambda x: functools.partial(x, rngs=x.rngs)],
    ids=["module", "method", "partial"],
)
def test_an_nnx_joiner_draws_a_mask_for_each_tile_and_step(select, module, nnx):
    def total(module):
        blanks = blanks_by_frame(select(module))
        return blanks.sum(), blanks

    step = nnx.jit(nnx.grad(total, has_aux=True))
    (gradients, first), (_, second) = step(module), step(module)
    assert len(np.unique([first, second])) == 12
    assert np.any(gradients["output"]["kernel"][...])


@pytest.mark.parametrize("select", [lambda x: lambda h, g: x(h, g), lambda x: x.normalized])
def test_nnx_state_that_cannot_be_updated_is_an_error(select, module, nnx):
    with pytest.raises(ValueError, match="`joiner` changes the state of an NNX module"):
        nnx.jit(lambda module: blanks_by_frame(select(module)))(module)


def test_a_mask_without_a_frame_axis_is_shared_by_all_tiles(key):
    @jax.jit
    def joiner(frames, prefixes):
        return (frames + prefixes * jax.random.bernoulli(key, 0.5, prefixes.shape)) @ normal(32, 5)

    untiled = jax.nn.log_softmax(joiner(ENCODED[:, :, None], PREDICTED[:, None]))[0, :, 0, 0]
    # Logits near 10 are rounded by 1e-6.
    np.testing.assert_allclose(jax.jit(lambda: blanks_by_frame(joiner, 1))(), untiled, atol=1e-5)


@pytest.mark.release
def test_the_gradient_uses_the_masks_of_the_forward_pass(key, float64):
    @jax.jit
    @jax.value_and_grad
    def loss(scale):
        def joiner(frames, prefixes):
            hidden = scale * (frames + prefixes)
            return (hidden * jax.random.bernoulli(key, 0.5, hidden.shape)) @ normal(32, 5)

        return speech.joint_transducer_loss(
            joiner, ENCODED, PREDICTED, *TARGETS, frames_per_tile=2
        )[0]

    (lower, _), (_, slope), (upper, _) = map(loss, 0.1 + np.array([-1e-6, 0, 1e-6]))
    np.testing.assert_allclose(slope, (upper - lower) / 2e-6, rtol=1e-6)


def join(kernel, frames, prefixes):
    return jnp.tanh(frames + prefixes) @ kernel


def untiled(kernel, encoded, predicted, *targets, **options):
    logits = join(kernel, encoded[:, :, None], predicted[:, None])
    return transducer_loss(logits, *targets, **options)


def tiled(kernel, *arrays, **options):
    joiner = functools.partial(join, kernel)
    return speech.joint_transducer_loss(joiner, *arrays, frames_per_tile=1, **options)


def banded(kernel, encoded, predicted, *targets, width=3, **options):
    centers = ctc_centers(encoded @ kernel, *targets, **options)
    joiner = functools.partial(join, kernel)
    return banded_transducer_loss(
        joiner, encoded, predicted, *targets, centers=centers, width=width, **options
    )


def sparse(*arrays):
    return sparse_transducer_loss(join, *arrays, blank_id=0)


def make_inputs(frames=6):
    return normal(8, 5) / 3, normal(1, frames, 8), normal(1, 3, 8)


@pytest.mark.parametrize(
    "loss", [tiled, *(pytest.param(x, marks=pytest.mark.release) for x in (banded, sparse))]
)
def test_bfloat16_gradients_are_summed_in_float32(loss):
    @functools.partial(jax.jit, static_argnums=1)
    @jax.grad
    def gradient(inputs, dtype):
        return loss(*(x.astype(dtype) for x in inputs), np.zeros((1, 1000)), *TARGETS[1:])[0]

    exact, found = (gradient(make_inputs(1000), dtype) for dtype in ("float32", "bfloat16"))
    for exact_part, found_part in zip(exact, found, strict=True):
        # Some ten roundings of 2**-8. A sum in bfloat16 stalls after 256 of the 1000 frames.
        assert np.linalg.norm(found_part - exact_part) < 0.04 * np.linalg.norm(exact_part)


@pytest.mark.release
@pytest.mark.parametrize("loss", [untiled, tiled, functools.partial(banded, width=2)])
def test_the_blank_may_be_last_and_a_label_out_of_range_gives_nan(loss):
    kernel, *vectors = make_inputs()
    paddings, _, label_paddings = TARGETS

    @jax.jit
    def with_blank_last(labels, label_paddings=label_paddings):
        return loss(np.roll(kernel, -1, 1), *vectors, paddings, labels, label_paddings, blank_id=-1)

    expected = jax.jit(loss)(kernel, *vectors, *TARGETS)
    np.testing.assert_allclose(with_blank_last(LABELS - 1, label_paddings), expected, rtol=1e-6)
    for label in -1, 5, 900:
        assert np.isnan(with_blank_last(np.array([[1, label]]), label_paddings))
        assert np.isfinite(with_blank_last(np.array([[1, label]]), np.array([[0.0, 1.0]])))


@pytest.mark.release
def test_bad_values_are_errors_outside_jit():
    logits, paddings = np.zeros((1, 1, 2, 5)), np.zeros((1, 1))
    with pytest.raises(ValueError, match="from 0 to 4, got 900"):
        transducer_loss(logits, paddings, np.array([[900]]), paddings)
    with pytest.raises(ValueError, match="`fastemit_lambda` must be at least 0"):
        transducer_loss(logits, paddings, np.array([[1]]), paddings, fastemit_lambda=-1)


@pytest.mark.release
@pytest.mark.parametrize("loss", [untiled, tiled])
def test_fastemit_scales_the_gradient_of_emissions(loss, float64):
    def enumerated(inputs):
        """Weighs each alignment's blanks by its posterior, and its labels by 1.3 times that."""
        kernel, encoded, predicted = inputs
        log_probs = jax.nn.log_softmax(join(kernel, encoded[0, :, None], predicted))
        times = np.array(list(itertools.combinations_with_replacement(range(6), 2)))
        emitted = (times[:, None] <= np.arange(6)[:, None]).sum(2)  # [alignments, frames]
        labels = log_probs[times, np.arange(2)[None], LABELS].sum(1)
        blanks = log_probs[np.arange(6)[None], emitted, 0].sum(1)
        posteriors = jax.lax.stop_gradient(jax.nn.softmax(labels + blanks))
        return -posteriors @ (blanks + 1.3 * labels), -jax.nn.logsumexp(labels + blanks)

    inputs = [x.astype(np.float64) for x in make_inputs()]
    gradient, value = jax.jit(jax.grad(enumerated, has_aux=True))(inputs)
    ours = jax.value_and_grad(lambda inputs: loss(*inputs, *TARGETS, fastemit_lambda=0.3)[0])
    chex.assert_trees_all_close(jax.jit(ours)(inputs), (value, gradient), rtol=1e-10)


@pytest.mark.parametrize("blank_id", [pytest.param(2, marks=pytest.mark.release), -1])
def test_label_noise_draws_every_symbol_but_the_blank(blank_id, key):
    blank = blank_id % 5

    def language_model(tokens, has_started):
        # After a wrong start symbol it loses track, and never proposes label 3.
        has_started |= tokens == blank
        return jnp.where(has_started[:, None], 1, -1) * jnp.eye(5)[3:4], has_started

    @jax.jit
    def draw(*arguments):
        options = {"vocabulary_size": 5, "temperature": 10.0, "blank_id": blank_id}
        sample = functools.partial(
            speech.top_k_sampling,
            *arguments,
            language_model_step=language_model,
            initial_state=jnp.zeros(8, bool),
            rate=1.0,
            blank_id=blank_id,
        )
        return (
            speech.bernoulli_switchout(*arguments, **options),
            label_noise_variants.switchout(*arguments, **options),
            label_noise_variants.scheduled_sampling(
                *arguments, jnp.zeros((8, 41, 5)), rate=1.0, blank_id=blank_id
            ),
            sample(top_k=4),
            sample(top_k=1),
        )

    *drawn, likeliest = draw(key, np.ones((8, 40), np.int32), np.zeros((8, 40)))
    for labels in drawn:
        assert set(np.unique(labels)) == set(range(5)) - {blank}
    assert np.all(likeliest == 3)


def test_nbest_smoothing_pads_with_the_blank(key):
    alternatives = np.ones((1, 1, 3), int), np.zeros((1, 1, 3))
    labels, _ = speech.nbest_smooth(key, *TARGETS[1:], *alternatives, probability=0.0, blank_id=4)
    assert labels.tolist() == [[1, 2, 4]]
