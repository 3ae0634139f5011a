"""Learners that share devices get the numbers of learners with a device each, or all on one."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax

import gossamer
from gossamer.core import learners
from gossamer.core.learners_config import LearnersConfig
from gossamer.core.training.engines import describe_devices
from gossamer.core.wire import hlo, volume

from .mesh_nodes.transforms import TRANSFORMS

AXIS = "learner"


def collectives(x):
    groups = {"axis_index_groups": [[5, 0, 1], [2, 4, 3]]}
    shuffled = list(enumerate([4, 3, 1, 0, 5, 2]))
    return [
        lax.axis_index(AXIS) + lax.axis_size(AXIS),
        lax.pmax(x, AXIS) - lax.pmin(x, AXIS, **groups),
        lax.psum(x, AXIS, **groups) + lax.psum(jnp.ones_like(x), AXIS),
        lax.ppermute(x, AXIS, shuffled[:4]),
        lax.all_gather(x, AXIS, axis=1),
        lax.all_gather(x, AXIS, axis=1, tiled=True, **groups),
        lax.all_to_all(x, AXIS, 0, 1),
        lax.all_to_all(x, AXIS, 1, 0, tiled=True),
        lax.psum_scatter(x, AXIS),
        lax.psum_scatter(x, AXIS, scatter_dimension=1, tiled=True, **groups),
        lax.fori_loop(0, 2, jax.jit(lambda _, x: lax.ppermute(x, AXIS, shuffled)), x),
        lax.cond(lax.pmax(x[0, 0], AXIS) > 0, lambda: lax.axis_index(AXIS), lambda: -1),
        jax.grad(jax.checkpoint(lambda x: (lax.psum(x, AXIS) ** 2).sum()))(x),
    ]


@pytest.mark.newest
def test_each_collective_gives_what_it_gives_on_devices():
    x = np.random.default_rng(0).integers(99, size=(6, 6, 12)).astype("f4")
    found = learners.parallelize(collectives, 6, engine="auto", devices=jax.devices()[:2])(x)
    expected = learners.parallelize(collectives, 6, engine="shard_map")(x)
    assert len(found[0].devices()) == 2
    chex.assert_trees_all_equal(*jax.device_get((found, expected)))


def compile_step(name, engine):
    """A step of 16 learners on squared distances, and its arguments."""
    optimizer, weights = TRANSFORMS[name](16), np.zeros((32, 32), "f4")

    def step(carry, target):
        weights, state = carry
        updates, state = optimizer.update(weights - target, state, weights)
        return optax.apply_updates(weights, updates), state

    targets = np.random.default_rng(0).normal(1, size=(16, 32, 32)).astype("f4")
    start = jax.jit(lambda: gossamer.replicate((weights, optimizer.init(weights)), 16))()
    arguments = learners.place((start, targets), 16, engine=engine)
    return learners.parallelize(step, 16, engine=engine).lower(*arguments).compile(), *arguments


@pytest.mark.release
@pytest.mark.parametrize("name", TRANSFORMS)
def test_each_transform_trains_as_on_one_device(name):
    ends = []
    for engine in "vmap", "auto":
        step, carry, targets = compile_step(name, engine)
        for _ in range(15):  # past the first exchange of local steps
            carry = jax.block_until_ready(step(carry, targets))
        ends.append(carry[0])
    assert len(ends[1].devices()) == 8
    assert np.any(ends[0])
    np.testing.assert_allclose(*ends, rtol=1e-6, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "copies"), [("ring", 2), ("local_steps", 2 * 7 / 8 / 10)])
def test_a_device_sends_no_more_than_if_it_had_one_learner(name, copies):
    messages = volume.list_messages(hlo.read(compile_step(name, "auto")[0]), np.arange(8))
    assert volume.total_bytes(messages) == pytest.approx(copies * 32 * 32 * 4)


@pytest.mark.parametrize(
    ("number", "engine", "ending"),
    [
        (16, "auto", "16 learners on 8 of 8 devices (cpu)."),
        (16, "vmap", "the engine vmap takes one; `--learners 16 --engine auto` takes all."),
        (5, "auto", "a learner takes one; `--learners 8 --engine auto` takes all."),
        (9, "auto", "share the learners evenly; `--learners 16 --engine auto` takes all."),
    ],
)
def test_a_run_tells_why_devices_are_idle(number, engine, ending):
    assert describe_devices(LearnersConfig(number=number, engine=engine)).endswith(ending)
