"""Lean local steps on nodes, whose anchor is the program's weights, against a loop in NumPy."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.mesh_nodes import exchange

from . import programs
from .optimizer_test import through_orbax
from .programs import make_mesh

PERIOD, NUM_STEPS = 5, 12
DRAW = np.random.default_rng(0).normal
START = DRAW(size=(2, 512)).astype("f4")  # large enough to be divided inside a node
TARGETS = DRAW(size=(NUM_STEPS, 2, *START.shape)).astype("f4")  # [steps, nodes, ...]


def by_loop(learning_rate):
    """The nodes' weights after each step of DiLoCo, on squared distances from the targets."""
    own, anchor, velocity, history = np.stack([START] * 2), START, 0, []
    for step, targets in enumerate(TARGETS, 1):
        own = own - 0.5 * (own - targets)
        if step % PERIOD == 0:
            change = anchor - own.mean(axis=0)
            velocity = 0.9 * velocity + change
            anchor = anchor - learning_rate * (change + 0.9 * velocity)
            own = np.stack([anchor] * 2)
        history.append(own)
    return np.array(history)


def lean(learning_rate=1.0):
    return gossamer.local_steps(optax.sgd(0.5), PERIOD, learning_rate=learning_rate, lean=True)


def train(inner, *, steps_in_a_call=1, kind="Auto", project=lambda x: x, **options):
    """The program's weights and the mean model after each call."""
    mesh = make_mesh(2, 2, kind=kind)
    optimizer = gossamer.across_nodes(inner, mesh)

    def step(carry, targets):
        weights, state = carry
        gradient = {name: x - targets.mean(axis=0) for name, x in weights.items()}
        updates, state = optimizer.update(gradient, state, weights)
        return (jax.tree.map(project, optax.apply_updates(weights, updates)), state), None

    def steps(carry, targets):
        return jax.lax.scan(step, carry, targets)[0]

    steps = jax.jit(gossamer.per_node(steps, mesh, batch="targets", batch_axis=1, **options))
    with jax.set_mesh(mesh):
        weights = jax.device_put(
            dict.fromkeys(["kernel", "frozen"], project(START)), jax.P(None, "fsdp")
        )
        carry = weights, optimizer.init(optax.tree.zeros_like(weights))  # loaded after `init`
        history = []
        for targets in TARGETS.reshape(-1, steps_in_a_call, 2, *START.shape):
            carry = steps(carry, targets)
            history.append(jax.device_get((carry[0], gossamer.mean_model(*carry))))
    return jax.tree.map(lambda *arrays: np.stack(arrays), *history)


def assert_close(found, expected):
    # Some thirty roundings of weights up to 8, each by up to 5e-7.
    np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.release
@pytest.mark.parametrize("local_batch", [False, True])
def test_early_means_change_no_step_of_the_training(local_batch):
    saved, means = train(lean(), local_batch=local_batch)
    expected = by_loop(1.0).mean(axis=1)
    assert_close(means["kernel"], expected)
    steps_saved = np.array([1, 2, 3, 4, 5, 6, 6, 8, 8, 10, 10, 12])
    assert_close(saved["kernel"], expected[steps_saved - 1])


@pytest.mark.release
def test_outer_steps_inside_a_scan_beside_frozen_weights(monkeypatch):
    monkeypatch.setattr(exchange, "_LARGE_BYTES", 0)
    labels = {"kernel": "train", "frozen": "freeze"}
    inner = optax.partition({"train": lean(0.7), "freeze": optax.set_to_zero()}, labels)
    saved, means = train(inner, steps_in_a_call=6, kind="Explicit", mean_every=None)
    expected = by_loop(0.7).mean(axis=1)
    assert_close(means["kernel"], expected[[5, 11]])
    assert_close(saved["kernel"], expected[[4, 9]])
    np.testing.assert_array_equal(saved["frozen"], [START] * 2)


@pytest.mark.release
@pytest.mark.parametrize("microbatches", [1, 2])
def test_a_clamp_acts_as_with_a_stored_anchor(microbatches):
    def run(inner):
        inner = optax.MultiSteps(inner, 2) if microbatches == 2 else inner
        return train(inner, project=lambda x: jnp.clip(x, max=0.3))

    found = run(lean())
    expected = run(gossamer.local_steps(optax.sgd(0.5), PERIOD, learning_rate=1.0))
    assert found[0]["kernel"][-3].max() == np.float32(0.3)
    chex.assert_trees_all_close(found, expected, atol=1e-5)


@pytest.mark.slow
def test_weights_of_half_precision_keep_an_anchor():
    optimizer = gossamer.across_nodes(gossamer.muloco(0.1), make_mesh(2, 1))
    for dtype, copies in (jnp.float32, 3), (jnp.bfloat16, 4):  # offsets, momentum and inertia
        state = jax.eval_shape(optimizer.init, jax.ShapeDtypeStruct((8, 8), dtype))
        assert sum(x.shape[-2:] == (8, 8) for x in jax.tree.leaves(state)) == copies


@pytest.mark.release
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize(
    ("build", "sizes", "kind"),
    [
        (programs.linen, (2, 2), "Auto"),
        (programs.with_nnx, (2, 2, 2), "Explicit"),
        (programs.equinox, (4, 2), "Auto"),
        (lambda *x: programs.plain(*x, dtype=jnp.bfloat16), (2, 2), "Auto"),
    ],
)
def test_programs_learn_with_a_hundredth_of_the_bytes(build, sizes, kind, overlap):
    optimizer = gossamer.diloco(1e-2, overlap=overlap)
    program = build(optimizer, make_mesh(*sizes, kind=kind))
    traffic = program.traffic()
    element_bytes = jax.tree.leaves(program.weights(program.state))[0].dtype.itemsize
    assert 100 < traffic.dense_bytes / traffic.num_bytes * 4 / element_bytes < 106
    _, history = program.train(range(60))
    assert history[-1]["loss"] < history[0]["loss"] / 2


@pytest.mark.release
def test_a_checkpoint_of_nnx_resumes_bit_for_bit(tmp_path):
    mesh, optimizer = make_mesh(2, 1, 2), gossamer.muloco(1e-2, rate=15)
    first, second = (programs.with_nnx(optimizer, mesh) for _ in range(2))
    first.train(range(3))
    restored = through_orbax(nnx.state(first.state), nnx.state(second.state), tmp_path)
    nnx.update(second.state, restored)
    ends = [nnx.state(program.train(range(3, 6))[0]) for program in (first, second)]
    chex.assert_trees_all_equal(*ends)
