"""Learners that share devices get the numbers of learners with a device each, or all on one."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from jax import lax

import gossamer
from gossamer.core import learners
from gossamer.core.learners_config import LearnersConfig
from gossamer.core.training.engines import describe_devices
from gossamer.core.wire import hlo, volume

from ...logs import logs, logs_nothing
from ..mesh_nodes.transforms import TRANSFORMS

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


@pytest.mark.slow
def test_each_collective_gives_what_it_gives_on_devices():
    x = np.random.default_rng(0).integers(99, size=(6, 6, 12)).astype("f4")
    found = learners.parallelize(collectives, 6, engine="auto", devices=jax.devices()[:2])(x)
    expected = learners.parallelize(collectives, 6, engine="shard_map")(x)
    assert len(found[0].devices()) == 2
    chex.assert_trees_all_equal(*jax.device_get((found, expected)))


ROWS = np.random.default_rng(0).normal(size=(4, 4, 4)).astype("f4")


def share(function):
    return learners.parallelize(function, 4, engine="auto", devices=jax.devices()[:2])


def simulate(function):
    return learners.parallelize(function, 4, engine="vmap")


def assert_same(found, expected):
    # Sums of up to 16 numbers near 1 in another order, through a few iterations.
    chex.assert_trees_all_close(*jax.device_get((found, expected)), rtol=1e-5, atol=1e-5)


def mean(x):
    return lax.pmean(x, AXIS)


def conjugate_gradients(rows):
    return jax.scipy.sparse.linalg.cg(lambda v: mean(rows.T @ (rows @ v)) + v, jnp.ones(4))[0]


def batch_norm_over_two_axes(rows):
    def center(x):
        return x - lax.pmean(x, ("batch", AXIS)) + lax.pmax(x, (AXIS, "batch"))

    return jax.vmap(center, axis_name="batch")(rows)


def loop_of_unequal_lengths(rows):
    return lax.fori_loop(0, lax.axis_index(AXIS), lambda _, x: x + mean(x), rows)


@pytest.mark.slow
@pytest.mark.parametrize(
    "function", [conjugate_gradients, batch_norm_over_two_axes, loop_of_unequal_lengths]
)
def test_nested_collectives_give_the_results_of_vmap(function):
    found = share(function)(ROWS)
    assert len(found.devices()) == 2
    assert_same(found, simulate(function)(ROWS))


@jax.custom_vjp
def sum_gradients(x):
    return x


sum_gradients.defvjp(lambda x: (x, None), lambda _, gradient: (lax.psum(gradient, AXIS),))


@jax.custom_jvp
def average_tangents(x):
    return x


average_tangents.defjvp(lambda primals, tangents: (primals[0], mean(tangents[0])))


@pytest.mark.slow
@pytest.mark.parametrize("layer", [mean, jax.nn.relu, sum_gradients, average_tangents])
def test_an_outer_gradient_gives_the_results_of_vmap(layer):
    def loss(x):
        return jnp.sum((x + layer(x)) ** 2)

    def total(rows):  # 16 learners on all 8 devices, built under the transformation
        return learners.parallelize(loss, 16, engine="auto")(rows).sum()

    rows = ROWS.reshape(16, 4)
    assert_same(jax.grad(total)(rows), learners.parallelize(jax.grad(loss), 16)(rows))


@pytest.mark.slow
def test_a_state_restored_to_one_device_gives_the_results_of_vmap(tmp_path):
    with ocp.StandardCheckpointer() as checkpointer:
        state = {"weights": jnp.asarray(ROWS)}
        checkpointer.save(tmp_path / "state", state)
        checkpointer.wait_until_finished()
        state = checkpointer.restore(tmp_path / "state", state)
    for step in share(mean), learners.parallelize(mean, 4, engine="auto"):
        assert isinstance(step, jax.stages.Wrapped)
        assert_same(step(state), simulate(mean)(state))
        step.lower(state)
    gradient = jax.grad(lambda x: share(mean)(x).sum())(state["weights"])
    assert_same(gradient, np.ones_like(ROWS))


def collective_in_custom_vmap(x):
    function = jax.custom_batching.custom_vmap(mean)
    function.def_vmap(lambda size, is_batched, x: (x.mean(0), False))
    return function(x)


def constraint_on_another_mesh(x):
    mesh = jax.sharding.Mesh(np.array(jax.devices()[:4]), ("model",))
    return mean(lax.with_sharding_constraint(x, jax.NamedSharding(mesh, jax.P("model"))))


def ordered_print(x):
    jax.debug.print("step", ordered=True)
    return mean(x)


def ordered_callback(x):
    jax.debug.callback(lambda: None, ordered=True)
    return mean(x)


@pytest.mark.slow
@pytest.mark.parametrize(
    "function",
    [collective_in_custom_vmap, constraint_on_another_mesh, ordered_print, ordered_callback],
)
def test_the_fallback_is_logged_once_and_gives_the_results_of_vmap(function):
    expected, step = simulate(function)(ROWS), share(function)
    with logs(match='falls back to "vmap"'):
        step(ROWS)
    with logs_nothing():
        assert_same(step(ROWS), expected)


@pytest.mark.slow
def test_arguments_with_explicit_shardings_give_the_results_of_vmap():
    mesh = jax.make_mesh((2,), ("data",), (jax.sharding.AxisType.Explicit,))
    rows = jax.device_put(ROWS, jax.NamedSharding(mesh, jax.P("data")))
    with logs(match='falls back to "vmap"'):
        assert_same(share(mean)(rows), simulate(mean)(rows))


def test_an_error_in_the_function_is_raised_without_a_warning():
    with pytest.raises(TypeError, match="cannot reshape"):
        share(lambda x: x.reshape(3))(ROWS)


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
