"""With `varying_shapes`, the optimizer compiles once, and the step keeps its results."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import learners
from gossamer.core.learners_config import LearnersConfig
from gossamer.core.training import engines
from gossamer.core.training.task import Task
from gossamer.speech.config.run import SpeechConfig

from ... import compilations

N = 4
OPTIMIZER = gossamer.dpsgd(optax.sgd(0.1, momentum=0.9), gossamer.topology.ring(N))
BATCHES = [np.random.default_rng(x).normal(size=(N, x, 3)).astype(np.float32) for x in (2, 5, 7)]


def loss(weights, batch, key):
    noise = jax.random.normal(key, weights.shape)
    return jnp.mean((batch @ (weights + noise) - 1) ** 2), {"rows": len(batch)}


def make_step(**options):
    return gossamer.train_step(loss, OPTIMIZER, axis_name="learner", consensus_every=2, **options)


def start(engine="vmap"):
    state = gossamer.init_state(jnp.ones(3), OPTIMIZER, jax.random.key(0), num_learners=N)
    return learners.place(state, N, engine=engine)


def train(step, state, batches=BATCHES):
    history = []
    for batch in batches:
        state, metrics = step(state, batch)
        history.append(jax.tree.map(np.nan_to_num, metrics))
    return jax.device_get((state._replace(key=None), history))


@pytest.mark.release
@pytest.mark.parametrize("engine", ["vmap", "shard_map", "auto"])
def test_a_further_shape_compiles_only_the_gradient(engine):
    step = gossamer.parallelize(make_step(varying_shapes=True), N, engine=engine)
    state = start(engine)
    with compilations.record() as names:
        train(step, state)
    assert names.count("jit(update)") == 1
    assert len(names) == len(BATCHES) + 1


def under_shard_map(step):
    def of_device(*arguments):
        results = step(*jax.tree.map(lambda x: x[0], arguments))
        return jax.tree.map(lambda x: x[None], results)

    mesh, each = gossamer.make_mesh((N,), ("learner",)), jax.P("learner")
    return jax.jit(jax.shard_map(of_device, mesh=mesh, in_specs=each, out_specs=each))


MAPS = {
    "parallelize": lambda step: gossamer.parallelize(step, N, engine="shard_map"),
    "parallelize by pmap": lambda step: gossamer.parallelize(step, N, engine="pmap"),
    "jit": lambda step: jax.jit(gossamer.parallelize(step, N)),
    "pmap": lambda step: jax.pmap(step, "learner"),
    "shard_map": under_shard_map,
}


@pytest.fixture(scope="module")
def batches_and_results():
    bad = BATCHES[1].copy()
    bad[2, 0, 0] = np.nan
    batches = [BATCHES[0], bad, BATCHES[1]]
    return batches, train(gossamer.parallelize(make_step(), N), start(), batches)


@pytest.mark.release
@pytest.mark.parametrize("name", MAPS)
def test_results_and_skips_are_those_of_one_program(name, batches_and_results):
    batches, expected = batches_and_results
    state, history = train(MAPS[name](make_step(varying_shapes=True)), start(), batches)
    assert [x["finite"][0] for x in history] == [1, 0, 1]
    # Three steps of sums in other orders.
    chex.assert_trees_all_close((state, history), expected, rtol=1e-5, atol=1e-6)


@pytest.mark.release
@pytest.mark.parametrize("donated", [(), 0])
def test_the_state_is_donated_only_if_asked(donated):
    step = gossamer.parallelize(make_step(varying_shapes=True), N, donate_argnums=donated)
    state = start()
    step(state, BATCHES[0])
    assert state.params.is_deleted() == (donated == 0)


@pytest.mark.slow
def test_lowering_shows_the_whole_step():
    split = gossamer.parallelize(make_step(varying_shapes=True), N, engine="shard_map")
    text = split.lower(start("shard_map"), BATCHES[0]).as_text()
    assert "dot_general" in text
    assert "collective_permute" in text


@pytest.mark.release
@pytest.mark.parametrize("saves_memory", [False, True])
def test_the_commands_compile_the_optimizer_once(saves_memory, tmp_path):
    task = Task(
        loss=jax.tree_util.Partial(loss),
        params=jnp.ones(3),
        optimizer=OPTIMIZER,
        schedule=optax.constant_schedule(0.1),
        batches=iter(BATCHES),
        num_steps=len(BATCHES),
        varying_shapes=True,
        saves_memory=saves_memory,
    )
    config = SpeechConfig(learners=LearnersConfig(N, engine="vmap"))
    with engines.open_engine(task, config, tmp_path) as engine, compilations.record() as names:
        _, history = train(engine.step, engine.state)
    assert names.count("jit(measured)") == 1
    assert len(names) == len(BATCHES) + 1
    assert "consensus_distance" in history[0]
