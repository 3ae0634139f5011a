"""The mean in one bit: against NumPy, its bytes, and `diloco` with it."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import gossamer
from gossamer.benchmarks.analysis import traffic
from gossamer.core import learners
from gossamer.core.gradient_compression import one_bit

from ...arrays import draw
from ..mesh_nodes import programs


def exchange(number, engine):
    return learners.parallelize(
        lambda x: one_bit.mean_of_vector(x, "learner"), number, engine=engine
    )


def quantize(values):
    """Replaces each value by the mean magnitude of its block of 256, with its own sign."""
    blocks = values.reshape(-1, 256)
    scales = np.abs(blocks).mean(axis=1, keepdims=True).astype(jnp.bfloat16).astype(np.float32)
    return np.where(blocks < 0, -scales, scales).reshape(values.shape)


def average_in_numpy(vectors):
    """Replica j averages its exact j-th part with the signs of the others, and sends the signs."""
    number, size = vectors.shape
    parts = np.pad(vectors, [(0, 0), (0, -size % (256 * number))]).reshape(number, number, -1)
    received = quantize(parts)
    for replica in range(number):
        received[replica, replica] = parts[replica, replica]
    return quantize(received.mean(axis=0)).ravel()[:size]


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("number", "engine", "magnitude"),
    [(1, "vmap", 1), (2, "pmap", 1e6), (3, "vmap", 1e-12), (8, "shard_map", 1), (2, "vmap", 0)],
)
def test_the_mean_is_that_of_numpy_and_of_the_contributions(number, engine, magnitude):
    vectors = magnitude * draw(number, 2500)
    means, contributions = jax.device_get(exchange(number, engine)(vectors))
    assert np.all(means == means[0])
    np.testing.assert_allclose(means[0], average_in_numpy(vectors), rtol=1e-6)
    np.testing.assert_allclose(contributions.mean(axis=0), means[0], rtol=0, atol=1e-6 * magnitude)


@pytest.mark.slow
@pytest.mark.parametrize("number", [2, 8])
def test_it_sends_a_quarter_of_the_bytes_of_four_bits_in_two_rounds(number):
    found = traffic.measure(exchange(number, "shard_map").lower(draw(number, 2048)).compile())
    assert found.mean == 2 * (number - 1) / number * 2048 * 4.25 / 8 / 4
    assert len(found.collectives) == 2


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    ("build", "sizes", "kind"),
    [
        (programs.linen, (2, 2), "Auto"),
        (programs.with_nnx, (2, 2, 2), "Explicit"),
        (programs.equinox, (4, 2), "Auto"),
        (lambda *x: programs.plain(*x, dtype=jnp.bfloat16), (2, 2), "Auto"),
    ],
)
def test_programs_learn_with_signs(build, sizes, kind):
    optimizer = gossamer.diloco(1e-2, bits=1, sync_every=4)
    _, history = build(optimizer, programs.make_mesh(*sizes, kind=kind)).train(range(60))
    assert history[-1]["loss"] < history[0]["loss"] / 2
