"""Lean local steps, against DiLoCo in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.gradient_compression import four_bits, one_bit
from gossamer.core.replicas import lean_steps, pieces

PERIOD, LEARNERS = 4, 3
SHAPES = (7, 11), (5,), ()  # the period divides none, and the last pieces of two are empty


def draw_gradients(num_steps):
    generator = np.random.default_rng(0)
    return [generator.normal(size=(LEARNERS, num_steps, *x)).astype("f4") for x in SHAPES]


def diloco(gradients, momentum, overlap):
    """The learners' weights without rounding, for one array's gradients [learners, steps, size]."""
    size = gradients.shape[2]
    own, anchor, velocity = np.ones((LEARNERS, size)), np.ones(size), np.zeros(size)
    piece = np.arange(size) // np.ceil(size / PERIOD)

    def synchronize(where):
        change = (anchor - own.mean(axis=0))[where]
        velocity[where] = momentum * velocity[where] + change
        anchor[where] -= change + momentum * velocity[where]
        own[:, where] = anchor[where]

    for step in range(gradients.shape[1]):
        if overlap:
            synchronize(piece == step % PERIOD)
        own -= gradients[:, step]
        if not overlap and (step + 1) % PERIOD == 0:
            synchronize(slice(None))
    return own


def train(gradients, average, *, momentum, overlap=False, dtype=jnp.float32, engine="vmap"):
    """Weights and state after steps of SGD at a learning rate of 1, from weights of 1."""
    options = {"learning_rate": 1.0, "momentum": momentum, "overlap": overlap}
    optimizer = lean_steps.lean_steps(
        optax.sgd(1.0), PERIOD, average, axis_name="learner", **options
    )

    def step(carry, gradient):
        updates, state = optimizer.update(gradient, carry[1], carry[0])
        return (optax.apply_updates(carry[0], updates), state), None

    weights = [np.ones(shape, dtype) for shape in SHAPES]
    state = optimizer.init(optax.tree.zeros_like(weights))  # the weights are loaded later
    run = gossamer.parallelize(lambda *x: jax.lax.scan(step, *x)[0], LEARNERS, engine=engine)
    return jax.device_get(run(gossamer.replicate((weights, state), LEARNERS), gradients))


@pytest.mark.release
@pytest.mark.parametrize(
    ("overlap", "in_pieces", "engine"),
    [(True, False, "vmap"), (False, True, "shard_map")],
)
def test_it_is_diloco(overlap, in_pieces, engine, monkeypatch):
    if in_pieces:  # as for billions of weights
        monkeypatch.setattr("gossamer.core.replicas.pieces._SMALLEST_PIECE", 1)
        monkeypatch.setattr(pieces, "_LARGEST_INDEX", 50)
    gradients = draw_gradients(10)
    options = {"momentum": 0.5, "overlap": overlap, "engine": engine}
    weights, _ = train(gradients, lean_steps.exact_mean, **options)
    for found, gradient in zip(weights, gradients, strict=True):
        expected = diloco(gradient.reshape(LEARNERS, 10, -1), 0.5, overlap)
        # Some twenty roundings of weights up to 16, each by up to 5e-7.
        np.testing.assert_allclose(found.reshape(LEARNERS, -1), expected, atol=1e-5)


@pytest.mark.slow
def test_what_four_bits_round_off_stays_in_the_weights():
    gradients = draw_gradients(402)
    weights, _ = train(gradients, four_bits.mean_of_vector, momentum=0.5)
    for found, gradient in zip(weights, gradients, strict=True):
        expected = diloco(gradient.reshape(LEARNERS, 402, -1), 0.5, overlap=False)
        # Weights move by about 23. A level of four bits is about 0.8, and without error feedback
        # a hundred roundings would add up to about 4.
        assert np.abs((found.reshape(LEARNERS, -1) - expected).mean(axis=0)).max() < 1


@pytest.mark.release
def test_what_signs_leave_out_does_not_add_up():
    def find_error(num_steps):
        gradients = draw_gradients(num_steps)
        (weights, *_), _ = train(gradients, one_bit.mean_of_vector, momentum=0.5)
        expected = diloco(gradients[0].reshape(LEARNERS, num_steps, -1), 0.5, overlap=False)
        return np.linalg.norm((weights.reshape(LEARNERS, -1) - expected).mean(axis=0))

    # Independent errors would grow fourfold in 16 times as many steps.
    assert find_error(16 * 400) < 1.5 * find_error(400)


@pytest.mark.release
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("compression", [four_bits, one_bit])
def test_no_progress_is_lost_but_a_bad_batch(compression, overlap):
    gradients = draw_gradients(10)
    gradients[1][2, 5, 0] = np.nan
    weights, _ = train(gradients, compression.mean_of_vector, momentum=0.0, overlap=overlap)
    for own, gradient in zip(weights, gradients, strict=True):
        gradient[2, 5] = 0
        expected = 1 - gradient.sum(axis=1).mean(axis=0)
        np.testing.assert_allclose(own.mean(axis=0), expected, atol=1e-5)


@pytest.mark.release
def test_the_rounding_of_half_precision_is_no_progress():
    gradients = draw_gradients(40)
    for gradient in gradients:
        gradient[:, PERIOD:] = 0
    options = {"momentum": 0.5, "dtype": jnp.bfloat16}
    weights, state = train(gradients, lean_steps.exact_mean, **options)
    early = train([x[:, :PERIOD] for x in gradients], lean_steps.exact_mean, **options)[1]
    for own, anchor, start, inertia in zip(
        weights, state.anchor, early.anchor, early.inertia, strict=True
    ):
        assert (own == anchor[:1].astype(jnp.bfloat16)).all()
        # Nine more rounds add inertia / 2, inertia / 4, and so on.
        np.testing.assert_allclose(anchor, start + inertia * (1 - 0.5**9), atol=1e-5)


@pytest.mark.slow
def test_the_anchor_keeps_a_change_that_half_precision_weights_round_off():
    gradients = [np.zeros_like(x) for x in draw_gradients(2 * PERIOD)]
    gradients[0][0, 0] = -(2**-7)  # the spacing of bfloat16 above 1, for one replica in one step
    _, state = train(gradients, lean_steps.exact_mean, momentum=0.0, dtype=jnp.bfloat16)
    np.testing.assert_allclose(state.anchor[0] - 1, 2**-7 / LEARNERS, atol=1e-6)


def test_lean_steps_take_no_exchange():
    with pytest.raises(ValueError, match="got an `exchange`; leave out one"):
        gossamer.local_steps(optax.sgd(0.1), 2, gossamer.topology.ring(2), lean=True)
