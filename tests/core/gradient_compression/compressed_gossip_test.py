"""Compressed gossip: exact without compression, and agreement on the exact mean with it."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from gossamer.core import learners
from gossamer.core.gossip import gossip, topology
from gossamer.core.gradient_compression import compressed_gossip
from gossamer.core.gradient_compression.compressed_gossip import Code, compressed_mix

N = 8
RING, CHANGING = topology.ring(N), topology.one_peer_exponential(N)
WHOLE = Code(lambda x: x, lambda message, like: message)
CODES = {
    "8 bits": (compressed_gossip.few_bits(8), 1.0),
    "4 bits": (compressed_gossip.few_bits(4), 1.0),
    "2 bits": (compressed_gossip.few_bits(2), 0.5),
    "a tenth": (compressed_gossip.largest(10), 0.2),
}


def run(transform, steps, pushes=1, engine="vmap"):
    """Learners that start alike and are pushed apart in the first steps."""

    def step(params, state, push):
        updates, state = transform.update(push, state, params)
        return optax.apply_updates(params, updates), state

    generator = np.random.default_rng(0)
    draw = {"a": generator.normal(size=(6, 20)), "b": generator.normal(size=(7,))}
    params = learners.replicate(optax.tree.cast(draw, jnp.float32), N)
    state = learners.replicate(transform.init(jax.tree.map(lambda x: x[0], params)), N)
    total, many = params, learners.parallelize(step, N, engine=engine)
    for number in range(steps):
        push = jax.tree.map(
            lambda x, on=number < pushes: jnp.asarray(on * generator.normal(size=x.shape), x.dtype),
            params,
        )
        total = jax.tree.map(jnp.add, total, push)
        params, state = many(params, state, push)
    return params, learners.average(total)


@pytest.mark.release
@pytest.mark.parametrize(("graph", "engine"), [(RING, "vmap"), (CHANGING, "shard_map")])
def test_without_compression_it_is_gossip(graph, engine):
    found, _ = run(compressed_mix(graph, WHOLE), 5, pushes=5, engine=engine)
    expected, _ = run(gossip.mix(graph, order="atc"), 5, pushes=5)
    chex.assert_trees_all_close(found, expected, rtol=1e-7, atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("name", CODES)
def test_learners_agree_on_the_mean(name):
    code, rate = CODES[name]
    found, mean = run(compressed_mix(RING, code, rate=rate), 300)
    for ours, expected in zip(jax.tree.leaves(found), jax.tree.leaves(mean), strict=True):
        np.testing.assert_allclose(ours.mean(axis=0), expected, atol=1e-5)
        np.testing.assert_allclose(ours, np.broadcast_to(expected, ours.shape), atol=1e-3)


@pytest.mark.sampled(2, 2)
@pytest.mark.parametrize("name", CODES)
def test_on_devices_few_bytes_travel(name):
    code, rate = CODES[name]
    link = compressed_mix(RING, code, rate=rate)
    whole = learners.replicate({"a": jnp.ones((64, 64))}, N)
    state = learners.replicate(link.init({"a": whole["a"][0]}), N)
    many = learners.parallelize(link.update, N, engine="shard_map")
    text = many.lower(whole, state, whole).compile().as_text()
    sent = [line for line in text.splitlines() if "collective-permute(" in line]
    assert sent
    assert not any("f32[64,64]" in line or "f32[4096]" in line for line in sent)


@pytest.mark.release
@pytest.mark.parametrize(
    ("graph", "code", "rate"),
    [
        (RING, compressed_gossip.largest(100), 0.1),
        (topology.complete(N), compressed_gossip.largest(10), 1.0),
        (topology.complete(N), compressed_gossip.few_bits(2), 1.0),
        (CHANGING, compressed_gossip.largest(10), 1.0),
        (CHANGING, compressed_gossip.few_bits(4), 1.0),
    ],
)
def test_no_rate_makes_a_coarse_code_diverge(graph, code, rate):
    link = compressed_mix(graph, code, rate=rate)

    def average(nudge):
        def step(carry, number):
            update, state = link.update(nudge * (number == 0), carry[1], carry[0])
            return (carry[0] + update, state), None

        start = jnp.zeros_like(nudge)
        return jax.lax.scan(step, (start, link.init(start)), jnp.arange(2000))[0][0]

    nudges = jax.random.normal(jax.random.key(0), (N, 200))
    found = learners.parallelize(average, N)(nudges)
    np.testing.assert_allclose(found, jnp.broadcast_to(nudges.mean(0), found.shape), atol=1e-2)


@pytest.mark.release
def test_a_hundred_arrays_take_two_messages_to_each_neighbor():
    link, params = compressed_mix(RING, compressed_gossip.few_bits(4)), [jnp.ones((8, 8))] * 100
    shapes = jax.eval_shape(lambda: learners.replicate((params, link.init(params)), N))
    step = learners.parallelize(lambda x, state: link.update(x, state, x), N, engine="shard_map")
    assert step.lower(*shapes).as_text().count("collective_permute") == 4  # codes and scales


def test_refusals():
    with pytest.raises(ValueError, match="`rate` must be above 0"):
        compressed_mix(RING, WHOLE, rate=0.0)
    with pytest.raises(ValueError, match="`bits` must be one of"):
        compressed_gossip.few_bits(5)
