"""The optimizers that the README recommends follow their equations, at their default settings.

Each is built with its required arguments alone. Its NumPy reference has all numbers written out.
"""

import inspect

import jax
import numpy as np
import optax
import pytest

import gossamer

from .generated import parts
from .generated import references as ref

pytestmark = pytest.mark.usefixtures("float64")

NUM_REPLICAS, NUM_STEPS, RATE = 5, 30, 0.1  # two rounds of `diloco`
# One array just has the 1,000 elements from which gradients are compressed, and one lacks one.
SHAPES = {"kernel": (20, 50), "vector": (999,), "tiny": (3,)}
SIZES = {"kernel": 1.0, "vector": 1.0, "tiny": 1e-8}  # of the gradients; the last shows Adam's eps
SGD, RING = optax.sgd(RATE), [parts.circulant(NUM_REPLICAS, (-1, 1))]
DESCENT = ref.scale(-RATE)


def is_compressed(array):
    return array.size >= 1000


def sparse_adamw():
    of_compressed = ref.factored_rms(b2=0.999, eps=1e-8, gain=1.5, limit=10)
    return ref.chain(
        ref.scalecom(rate=100, beta=1.0, is_compressed=is_compressed),
        ref.partition(is_compressed, of_compressed, ref.adam(b1=0.9, b2=0.999, eps=1e-8)),
        ref.decay(1e-4),
        DESCENT,
    )


def nadam(scale):
    return ref.chain(ref.adam(b1=0.9**6, b2=0.999, eps=1e-8, nesterov=True), ref.scale(scale))


def diloco(of_matrices, of_others, outer_momentum, bits=4):
    local = ref.chain(
        ref.partition(lambda x: x.ndim == 2, of_matrices, of_others),
        ref.decay(1e-4 * (1 - outer_momentum) / np.sqrt(NUM_REPLICAS)),
        DESCENT,
    )
    return ref.diloco(local, period=14, beta=outer_momentum, bits=bits)


def local_steps():
    outer = ref.chain(ref.all_reduce(), ref.momentum(0.9, nesterov=True), ref.scale(-0.7))
    return ref.local_steps(DESCENT, 4, outer)


OPTIMIZERS = {
    "sparse_adamw": lambda: (gossamer.sparse_adamw(RATE), sparse_adamw()),
    "sparse_sgd": lambda: (
        gossamer.sparse_sgd(RATE),
        ref.chain(ref.scalecom(100, 1.0, is_compressed), DESCENT),
    ),
    "sparse_sgd with momentum": lambda: (
        gossamer.sparse_sgd(RATE, 0.9),
        ref.chain(
            ref.scalecom(100, 1.0, is_compressed),
            ref.partition(is_compressed, ref.scale(10), ref.momentum(0.9)),
            DESCENT,
        ),
    ),
    "scalecom": lambda: (gossamer.scalecom(30), ref.scalecom(30, 1.0, is_compressed)),
    # Muon computes in float32, whose errors would flip some 4-bit values.
    "diloco": lambda: (
        gossamer.diloco(RATE, bits=32),
        diloco(ref.muon(beta=0.9, rms=0.2), nadam(3.0), outer_momentum=0.6, bits=32),
    ),
    "diloco with adamw": lambda: (
        gossamer.diloco(RATE, inner="adamw"),
        diloco(nadam(0.5), nadam(2.0), outer_momentum=0.7),
    ),
    "diloco for fine-tuning": lambda: (
        gossamer.diloco(RATE, inner="adamw_fine_tuning"),
        diloco(nadam(1.0), nadam(1.0), outer_momentum=0.3),
    ),
    "local_steps": lambda: (gossamer.local_steps(SGD, 4), local_steps()),
    "lean local_steps": lambda: (gossamer.local_steps(SGD, 4, lean=True), local_steps()),
    "dpsgd": lambda: (
        gossamer.dpsgd(SGD, gossamer.topology.ring(NUM_REPLICAS)),
        ref.dpsgd(DESCENT, RING, "atc"),
    ),
    "delay_by_one": lambda: (
        gossamer.delay_by_one(SGD, NUM_REPLICAS),
        ref.dpsgd(DESCENT, [np.full((NUM_REPLICAS, NUM_REPLICAS), 1 / NUM_REPLICAS)], "awc"),
    ),
}


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_an_optimizer_follows_its_equations_with_its_defaults(name):
    tx, reference = OPTIMIZERS[name]()
    normal = np.random.default_rng(0).standard_normal
    found = expected = {x: np.stack([normal(shape)] * NUM_REPLICAS) for x, shape in SHAPES.items()}

    def step(weights, state, gradients):
        updates, state = tx.update(gradients, state, weights)
        return optax.apply_updates(weights, updates), state

    step, state = jax.jit(jax.vmap(step, axis_name="learner")), jax.vmap(tx.init)(found)
    for _ in range(NUM_STEPS):
        gradients = {x: SIZES[x] * normal((NUM_REPLICAS, *shape)) for x, shape in SHAPES.items()}
        found, state = step(found, state, gradients)
        expected = ref.each(np.add, expected, reference(gradients, expected))
    for array_name in SHAPES:
        is_float32 = (name, array_name) == ("diloco", "kernel")  # for Newton-Schulz
        tolerance = 2e-5 if is_float32 else 1e-9
        is_close = np.abs(found[array_name] - expected[array_name]) < tolerance
        # A mean of 4-bit values can lie exactly between two levels, and then rounds either way.
        num_ties = 2 if name.startswith("diloco ") and array_name != "tiny" else 0
        assert np.sum(~is_close.all(axis=0)) <= num_ties, array_name


def test_delay_by_one_takes_gradients_at_the_current_weights():
    assert inspect.signature(gossamer.delay_by_one).parameters["form"].default == "A"


@pytest.mark.slow
def test_straight_through_rounds_weights_to_4_bits_and_leaves_activations():
    weights = {"kernel": np.random.default_rng(0).standard_normal((64, 32), np.float32)}
    inputs = np.ones((1, 64), np.float32)

    def round_with(**options):
        tx = gossamer.straight_through(SGD, lambda w, x: x @ w["kernel"], inputs, **options)
        return gossamer.round_weights(tx, tx.init(weights))["kernel"]

    policy = gossamer.low_bits(weight_bits=4, activation_bits=32)
    np.testing.assert_array_equal(round_with(), round_with(policy=policy))
