"""Ordinary states come back from `Checkpointer`, and others are refused before training."""

import subprocess
import sys

import equinox as eqx
import flax.linen as nn
import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax.training.train_state import TrainState

import gossamer
from gossamer.core.runs.host_values import ProcessCountError
from gossamer.core.training import Checkpointer


def save(folder, template, state):
    with Checkpointer(folder) as checkpointer:
        step, _ = checkpointer.restore(template)
        checkpointer.step(step + 1, state)


def restore(folder, template):
    with Checkpointer(folder) as checkpointer:
        return checkpointer.restore(template)


def resume(folder, template, state):
    save(folder, template, state)
    step, restored = restore(folder, template)
    assert step == 1
    return restored


def assert_same(restored, state):
    assert jax.tree.structure(restored) == jax.tree.structure(state)
    jax.tree.map(np.testing.assert_array_equal, restored, state)


@pytest.mark.slow
def test_a_linen_train_state_resumes(tmp_path):
    params = {"kernel": jnp.ones((2, 2)), "bias": jnp.ones(2, jnp.bfloat16)}
    template = TrainState.create(apply_fn=nn.Dense(2).apply, params=params, tx=optax.adam(0.1))
    state = jax.jit(lambda x: x.apply_gradients(grads=params))(template)
    assert_same(resume(tmp_path, template, state), state)


@pytest.mark.release
def test_an_nnx_model_with_a_list_of_layers_resumes(tmp_path, nnx):
    def build(seed):
        rngs = nnx.Rngs(seed)
        layers = nnx.Linear(4, 4, rngs=rngs), nnx.relu, nnx.Dropout(0.5, rngs=rngs)
        model = nnx.Sequential(*layers)
        return model, nnx.Optimizer(model, optax.adam(0.1), wrt=nnx.Param)

    def train(model, optimizer):
        optimizer.update(model, nnx.grad(lambda model: model(jnp.ones((8, 4))).sum())(model))
        return model(jnp.ones((8, 4)))

    state = build(1)
    train(*state)
    restored = resume(tmp_path, build(0), state)
    np.testing.assert_array_equal(train(*restored), train(*state))


@pytest.mark.release
def test_an_equinox_model_resumes(tmp_path):
    template, model = (eqx.nn.MLP(4, 4, 8, 1, key=jax.random.key(seed)) for seed in (0, 1))
    restored = resume(tmp_path, template, model)
    np.testing.assert_array_equal(restored(jnp.ones(4)), model(jnp.ones(4)))


def test_host_values_resume(tmp_path):
    template = {"name": "", "history": [], "counts": {}, "best": None}
    template |= {"seed": 0, "position": b"", "seen": np.zeros(2, np.int64)}
    state = {"name": "naïve", "history": [0.5, (1, "a")], "counts": {3: 1, 4: 2}, "best": 0.25}
    state |= {"seed": 2**100, "position": b"\xff\x00", "seen": np.array([2**40, 1])}
    restored = resume(tmp_path, template, state)
    np.testing.assert_equal(restored, state)
    assert restored["history"] == [0.5, (1, "a")]


@pytest.mark.slow
@pytest.mark.parametrize("zero", [0, np.int64(0), np.array(0), np.array(False), "jax"])
def test_a_float_is_not_truncated_to_the_templates_integer(tmp_path, zero):
    template = {"best": jnp.array(0) if zero == "jax" else zero}
    assert resume(tmp_path, template, {"best": jnp.array(0.5)})["best"] == 0.5


@pytest.mark.slow
@pytest.mark.parametrize("length", [1, 3])
def test_a_history_that_starts_with_an_array_grows(tmp_path, length):
    history = list(jnp.arange(1.0, length + 1))
    assert resume(tmp_path, {"losses": [jnp.zeros(())]}, {"losses": history})["losses"] == history


@pytest.mark.slow
def test_random_generators_continue_their_streams(tmp_path):
    def build(seed):
        generator = np.random.default_rng(seed)
        others = np.random.RandomState(seed), np.random.default_rng(seed).bit_generator.state
        return jax.random.key(seed), jax.random.PRNGKey(seed), generator, *others

    def draw(key, raw_key, generator, legacy, bit_state):
        normals = jax.random.normal(key), jax.random.normal(raw_key)
        return [*map(float, normals), generator.normal(), legacy.normal(), bit_state]

    state = build(1)
    draw(*state)
    assert draw(*resume(tmp_path, build(0), state)) == draw(*state)


@pytest.mark.slow
@pytest.mark.parametrize("has_loader", [False, True])
def test_a_grain_iterator_continues(tmp_path, has_loader):
    def start():
        numbers = list(range(99))
        return iter(grain.load(numbers) if has_loader else grain.MapDataset.source(numbers))

    first, second = start(), start()
    assert [next(first) for _ in range(3)] == [0, 1, 2]
    second.set_state(*resume(tmp_path, (second.get_state(),), (first.get_state(),)))
    assert next(second) == 3


@pytest.mark.parametrize("value", [iter([]), {1, 2}, np.array([None])])
def test_restore_refuses_what_cannot_be_saved(tmp_path, value):
    with pytest.raises(TypeError, match=r"at `.*data.*`, which cannot be saved. Replace it by"):
        restore(tmp_path, {"weights": jnp.ones(2), "data": value})


def test_step_refuses_at_once_what_the_template_did_not_show(tmp_path):
    with Checkpointer(tmp_path) as checkpointer:
        checkpointer.restore({"history": []})
        checkpointer.step(1, {"history": [1.0]})
        with pytest.raises(TypeError, match=r"type object at `.*history.*`"):
            checkpointer.step(2, {"history": [1.0, object()]})
    assert restore(tmp_path, {"history": []}) == (1, {"history": [1.0]})


@pytest.mark.slow
def test_orbax_alone_restores_the_arrays(tmp_path):
    state = {"weights": jnp.arange(3.0), "epoch": 4}
    save(tmp_path, {"weights": jnp.zeros(3), "epoch": 0}, state)
    with ocp.CheckpointManager(tmp_path) as manager:
        assert_same(manager.restore(1, args=ocp.args.StandardRestore(state)), state)


@pytest.mark.slow
def test_a_deliberate_infinity_is_no_divergence(tmp_path):
    template = {"weights": jnp.ones(4), "best": jnp.full(3, jnp.inf), "worst": -np.inf}
    for _ in range(4):
        save(tmp_path, template, template)
    assert restore(tmp_path, template)[0] == 4
    assert sorted(x.name for x in tmp_path.iterdir()) == ["3", "4"]


TWO_HOSTS = """
import sys
import gossamer, grain, jax, numpy as np
from gossamer.core import processes, training
from gossamer.core.jax_tools import global_arrays

processes.join(sys.argv[1])
mesh, host = gossamer.make_mesh((2,), ("data",)), jax.process_index()
weights = global_arrays.put(np.arange(2, dtype=np.float32), jax.NamedSharding(mesh, jax.P("data")))
loader = iter(grain.load(list(range(99))))
template = {"weights": weights, "loader": loader.get_state(), "key": jax.random.key(0), "epoch": 0}
template |= {"log": {"seconds": 0.0, "losses": [], "epoch": 0}, "own_mean": jax.numpy.zeros(2)}
for _ in range(3 + host):
    next(loader)
state = template | {"loader": loader.get_state(), "key": jax.random.key(5 + host), "epoch": 7}
state["log"] = {"seconds": 1.5 + host, "losses": [0.5] * (1 + host), "epoch": 7}
state["own_mean"] += 1 + host
with training.Checkpointer(sys.argv[2]) as checkpointer:
    checkpointer.restore(template)
    checkpointer.step(1, state)
with training.Checkpointer(sys.argv[2]) as checkpointer:
    _, restored = checkpointer.restore(template)
loader.set_state(restored["loader"])
assert next(loader) == 3 + host
assert restored["key"] == jax.random.key(5 + host)
assert restored["log"]["seconds"] == 1.5 + host
"""


@pytest.mark.slow
def test_each_process_gets_its_own_values_and_another_number_gets_a_remedy(
    tmp_path, free_address, monkeypatch
):
    monkeypatch.setenv("JAX_NUM_CPU_DEVICES", "1")
    address = free_address()
    commands = [[sys.executable, "-c", TWO_HOSTS, f"{address},2,{i}", tmp_path] for i in (0, 1)]
    with subprocess.Popen(commands[0]) as first:
        try:
            subprocess.run(commands[1], check=True, timeout=300)
            assert first.wait(300) == 0
        finally:
            first.kill()

    template = {"weights": jnp.zeros(2), "loader": b"", "key": jax.random.key(0), "epoch": 0}
    template |= {"log": {"seconds": 0.0, "losses": [], "epoch": 0}, "own_mean": jnp.zeros(2)}
    with pytest.raises(ProcessCountError, match=r"`key`, `loader`, which.* put `\.\.\.` in place"):
        restore(tmp_path, template)
    without_own = template | {"loader": ..., "key": ...}
    for state in (
        restore(tmp_path, without_own)[1],
        gossamer.from_checkpoint(tmp_path / "1", without_own),
    ):
        assert (state["weights"].tolist(), state["epoch"]) == ([0, 1], 7)
        assert state["log"] == {"seconds": 1.5, "losses": [0.5], "epoch": 7}
        assert state["own_mean"].tolist() == [1, 1]
