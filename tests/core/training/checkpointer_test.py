"""`Checkpointer` in one process; tests/two_machines_test.py runs it in several."""

import signal

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import gossamer
from gossamer.core.mesh_nodes import shared_state
from gossamer.core.training import Checkpointer

ALWAYS = 1e-12  # seconds


def saved_steps(folder):
    return sorted(int(path.name) for path in folder.iterdir())


def append_digits(folder, after_step=lambda step: None, **options):
    with Checkpointer(folder, **options) as checkpointer:
        first_step, (number,) = checkpointer.restore((jnp.int32(0),))
        for step in range(first_step + 1, 6):
            number = 10 * number + step
            after_step(step)
            checkpointer.step(step, (number,))
    return first_step, int(number)


def test_sigterm_saves_and_the_next_run_continues(tmp_path):
    with pytest.raises(SystemExit, match="143"):
        append_digits(tmp_path, lambda step: step == 3 and signal.raise_signal(signal.SIGTERM))
    assert saved_steps(tmp_path) == [3]
    assert append_digits(tmp_path, keep=1) == (3, 12345)
    assert append_digits(tmp_path) == (5, 12345)
    assert saved_steps(tmp_path) == [5]


@pytest.mark.slow
@pytest.mark.parametrize("every_seconds", [600, ALWAYS])
def test_an_exception_saves_the_last_finished_step(tmp_path, every_seconds):
    with pytest.raises(ZeroDivisionError):
        append_digits(tmp_path, lambda step: 1 / (2 - step), every_seconds=every_seconds)
    assert saved_steps(tmp_path) == [1]
    assert append_digits(tmp_path) == (1, 12345)


@pytest.mark.parametrize("value", [0, float("nan"), "60"])
@pytest.mark.parametrize(
    "name", ["every_seconds", "timeout", "start_timeout", "keep", "sync_every"]
)
def test_bad_options_raise(name, value):
    with pytest.raises(ValueError, match=f"`{name}` must"):
        Checkpointer("unused", **{name: value})


def test_wrong_use_raises(tmp_path):
    state = (jnp.zeros(2),)
    with pytest.raises(ValueError, match="inside `with"):
        Checkpointer(tmp_path).restore(state)
    with pytest.raises(ValueError, match="other optimizers need full checkpoints"):
        append_digits(tmp_path, shared_only=True)
    with Checkpointer(tmp_path) as checkpointer:
        with pytest.raises(ValueError, match="before `step`"):
            checkpointer.step(1, state)
        with pytest.raises(TypeError, match="single leaf"):
            checkpointer.restore(state[0])
        checkpointer.restore(state)
        with pytest.raises(ValueError, match=r"pass `step \+ 1`"):
            checkpointer.step(0, state)
    assert saved_steps(tmp_path) == []


def start_training(num_nodes, dtype):
    mesh = gossamer.make_mesh((num_nodes,), ("data",))
    diloco = gossamer.diloco(optax.linear_schedule(0.1, 0, 10), inner="adamw", sync_every=2)
    optimizer = gossamer.across_nodes(diloco, mesh)

    def step(weights, state, batch):
        gradient = jax.grad(lambda w: jnp.mean((batch @ w - batch) ** 2))(weights)
        updates, state = optimizer.update(gradient, state, weights)
        return optax.apply_updates(weights, updates), state

    weights = jax.device_put(jnp.zeros((16, 16), dtype), jax.NamedSharding(mesh, jax.P()))
    return jax.jit(gossamer.per_node(step, mesh, batch="batch")), (weights, optimizer.init(weights))


@pytest.mark.parametrize(
    ("dtype", "num_nodes"),
    [
        pytest.param(jnp.float32, 3, marks=pytest.mark.slow),
        pytest.param(jnp.bfloat16, 1, marks=pytest.mark.release),
    ],
)
def test_a_small_checkpoint_restarts_only_what_nodes_keep(tmp_path, dtype, num_nodes):
    step, state = start_training(2, dtype)
    batch = np.random.default_rng(0).normal(size=(12, 16)).astype(np.float32)
    with Checkpointer(tmp_path, every_seconds=ALWAYS, shared_only=True, sync_every=2) as saver:
        saver.restore(state)
        for number in 1, 2:
            state = step(*state, batch)
            saver.step(number, state)
    assert saved_steps(tmp_path) == [2]

    template = start_training(num_nodes, dtype)[1]
    weights, restored = gossamer.from_checkpoint(tmp_path / "2", template)
    np.testing.assert_array_equal(weights, state[0])
    np.testing.assert_array_equal(restored.inertia, state[1].inertia)
    # The offsets were only 4-bit rounding errors: half a level of 7 is 7%.
    mean = np.float32(gossamer.mean_model(*state))
    assert np.abs(np.float32(weights) - mean).max() < 0.07 * np.abs(mean).max()
    adam, _, schedule = restored.inner
    assert restored.step == schedule.count == 2
    assert all(x.any() for x in jax.tree.leaves((state[1].inner[0], state[1].node_offsets)))
    assert not any(x.any() for x in jax.tree.leaves((adam, restored.node_offsets)))


@pytest.mark.slow
def test_a_small_checkpoint_of_nnx_has_twice_the_weights():
    mesh = gossamer.make_mesh((4,), ("data",))
    model = nnx.Dict(value=nnx.Linear(64, 64, rngs=nnx.Rngs(0)))
    optimizer = gossamer.across_nodes(optax.chain(optax.clip(1), gossamer.diloco(0.1)), mesh)
    state = nnx.state((model, nnx.Optimizer(model, optimizer, wrt=nnx.Param)))
    small = shared_state.select(state)
    counters = sum(map(np.size, jax.tree.leaves(small))) - 2 * (64 * 64 + 64)
    assert 0 < counters < 64
    jax.tree.map(np.testing.assert_array_equal, gossamer.from_checkpoint(small, state), state)
