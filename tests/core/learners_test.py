"""Engines against each other, against plain JAX without learners, and across processes."""

import contextlib
import functools
import pathlib
import runpy
import subprocess
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core import gossip, learners
from gossamer.core.gossip import topology

ENGINES = ("vmap", "shard_map", "pmap")
DEVICE_ENGINES = ("shard_map", "pmap")
PROCESSES = pathlib.Path(__file__).with_name("processes.py")


def shift(x):
    """Learner i receives from learner i - 1 of three."""
    return jax.lax.ppermute(x, "learner", [(0, 1), (1, 2), (2, 0)])


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_learners_see_slices_and_each_other(engine):
    def function(tree, offset):
        index = jax.lax.axis_index("learner")
        assert tree["x"].shape == (2,)
        return {"received": shift(tree["x"]), "index": index + offset, "same": jnp.zeros(3)}

    x = jnp.arange(6.0).reshape(3, 2)
    result = learners.parallelize(function, 3, engine=engine)({"x": x}, jnp.full(3, 10))
    np.testing.assert_array_equal(result["received"], np.roll(x, 1, axis=0))
    np.testing.assert_array_equal(result["index"], [10, 11, 12])
    np.testing.assert_array_equal(result["same"], np.zeros((3, 3)))


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_the_axis_has_the_name_asked_for(engine):
    run = learners.parallelize(
        lambda x: jax.lax.psum(x, "worker"), 4, engine=engine, axis_name="worker"
    )
    np.testing.assert_array_equal(run(jnp.arange(4)), [6, 6, 6, 6])


@pytest.mark.sampled(1, 1)
@pytest.mark.parametrize("engine", ["vmap", "shard_map"])
def test_what_was_placed_compiles_once(engine):
    compiled = []

    def listen(event, seconds, **_):
        if event.endswith("backend_compile_duration"):
            compiled.append(seconds)

    run = learners.parallelize(lambda x: x + jax.lax.psum(x, "learner"), 4, engine=engine)
    jax.monitoring.register_event_duration_secs_listener(listen)
    try:
        state = run(learners.place(jnp.arange(4.0), 4, engine=engine))
        assert compiled
        compiled.clear()
        run(run(state))
        assert not compiled
    finally:
        jax.monitoring.unregister_event_duration_listener(listen)


@pytest.mark.release
@pytest.mark.parametrize("engine", ENGINES)
def test_random_keys_are_arguments_and_results(engine):
    def function(key):
        key, draw = jax.random.split(key)
        return key, jax.random.bits(draw, (3,))  # normal ones are rounded as a program likes

    keys = jax.random.split(jax.random.key(0), 4)
    next_keys, draws = learners.parallelize(function, 4, engine=engine)(keys)
    for i in range(4):
        key, draw = function(keys[i])
        assert next_keys[i] == key
        np.testing.assert_array_equal(draws[i], draw)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_gradients_are_those_of_each_learner(engine):
    """Never their sum: neither for a learner's own parameters nor for those it closes over."""
    generator = np.random.default_rng(0)
    data = generator.uniform(0.5, 1.5, (8, 4)).astype(np.float32)
    shared = jnp.ones(4)

    def loss(weights, b):
        return jnp.sum(jnp.square(b * weights))

    def function(weights, b):
        return jax.grad(loss)(weights, b), jax.grad(loss)(shared, b)

    run = learners.parallelize(function, 8, engine=engine)
    own, closed_over = run(learners.replicate(shared, 8), data)
    np.testing.assert_allclose(own, 2.0 * np.square(data), rtol=1e-6)
    np.testing.assert_allclose(closed_over, 2.0 * np.square(data), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_gradients_through_collectives_agree(engine):
    def function(x):
        return jax.grad(lambda x: jnp.sum(jnp.square(shift(x))))(x)

    x = jnp.arange(6.0).reshape(3, 2)
    np.testing.assert_allclose(
        learners.parallelize(function, 3, engine=engine)(x), 2.0 * x, rtol=1e-6
    )


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_loops_may_start_from_constants(engine):
    """As recurrent layers do; the types of `shard_map` tell constants from learners' values."""

    def function(x):
        return jax.lax.scan(lambda c, x: (c + x, None), jnp.zeros([]), x)[0]

    x = jnp.arange(12.0).reshape(3, 4)
    np.testing.assert_array_equal(
        learners.parallelize(function, 3, engine=engine)(x), x.sum(axis=1)
    )


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_traces_once_and_donates(engine):
    traces = []

    def function(x, y):
        traces.append(x.shape)
        return x + y

    run = learners.parallelize(function, 4, engine=engine, donate_argnums=0)
    x, y = jnp.ones((4, 100)), jnp.ones((4, 100))
    if engine != "vmap":
        x, y = jax.device_put((x, y), learners.learner_sharding(4))
    result = run(x, y)
    assert x.is_deleted()
    np.testing.assert_array_equal(run(result, y), np.full((4, 100), 3.0))
    assert traces == [(100,)]
    assert not y.is_deleted()


@pytest.mark.slow
@pytest.mark.parametrize("engine", DEVICE_ENGINES)
def test_learner_i_lives_on_device_i(engine):
    devices = jax.devices()[:1:-1]  # The last ones first.
    result = learners.parallelize(lambda x: x + 1, 3, engine=engine, devices=devices)(jnp.arange(3))
    for shard in result.addressable_shards:
        assert shard.device == devices[shard.index[0].start]
    expected = learners.learner_sharding(3, devices=devices)
    assert result.sharding.is_equivalent_to(expected, 1)


def test_replicate_and_average_undo_each_other():
    tree = {"x": jnp.asarray([1.1, 2.3], jnp.bfloat16), "y": np.float32(0.7), "key": None}
    spread = learners.replicate(tree, 3)
    assert spread["x"].shape == (3, 2)
    assert spread["y"].shape == (3,)
    mean = learners.average(spread)
    assert mean["x"].dtype == jnp.bfloat16
    assert mean["y"].dtype == jnp.float32
    np.testing.assert_array_equal(mean["x"], tree["x"])
    np.testing.assert_allclose(mean["y"], 0.7, rtol=1e-6)


@pytest.mark.slow
def test_each_learner_gets_a_random_key_of_its_own():
    keys = learners.replicate(
        {"one": jax.random.key(3), "two": jax.random.split(jax.random.key(4))}, 3
    )
    assert (keys["one"].shape, keys["two"].shape) == ((3,), (3, 2))
    drawn = jax.random.key_data(jnp.concatenate([keys["one"], keys["two"].reshape(-1)]))
    assert len(np.unique(drawn, axis=0)) == 9


@pytest.mark.slow
def test_counters_and_keys_are_those_of_the_first_learner():
    keys = jax.random.split(jax.random.key(0), 2)
    found = learners.average({"step": jnp.array([4, 4]), "key": keys, "w": jnp.array([1.0, 2.0])})
    assert (found["step"], found["key"], found["w"]) == (4, keys[0], 1.5)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
def test_static_arguments(engine):
    def function(x, name, y, power):
        return {name: x + y**power}

    run = learners.parallelize(function, 3, engine=engine, static_argnums=(1, 3))
    np.testing.assert_array_equal(run(jnp.ones(3), "sum", jnp.arange(3), 2)["sum"], [1, 2, 5])


@pytest.mark.slow
def test_changes_of_a_module_must_be_returned(nnx):
    def step(model, x):
        gradients = nnx.grad(lambda model: jnp.sum(model(x)))(model)
        nnx.update(model, jax.tree.map(jnp.subtract, nnx.state(model, nnx.Param), gradients))
        return model if returns else 0.0

    model = learners.replicate(nnx.Linear(3, 2, rngs=nnx.Rngs(0)), 2)
    returns = True
    moved = learners.parallelize(step, 2)(model, jnp.ones((2, 1, 3)))
    np.testing.assert_allclose(moved.bias[...], -np.ones((2, 2)))
    returns = False
    with pytest.raises(ValueError, match="nothing would be trained; return the module"):
        learners.parallelize(step, 2)(model, jnp.ones((2, 1, 3)))


@pytest.mark.slow
def test_average_accumulates_in_float32():
    x = jnp.asarray([256.0] + [1.0] * 255, jnp.bfloat16)  # A bfloat16 sum would stay at 256.
    expected = jnp.asarray(511.0 / 256.0, jnp.bfloat16)
    np.testing.assert_array_equal(learners.average(x), expected)


@pytest.mark.slow
def test_average_takes_learners_from_devices():
    run = learners.parallelize(lambda x: x + 1.0, 4, engine="shard_map")
    np.testing.assert_array_equal(learners.average(run(jnp.arange(4.0))), 2.5)


@pytest.mark.slow
@pytest.mark.parametrize(("number", "num_devices"), [(1, 1), (2, 2), (9, 3), (11, 1), (16, 8)])
def test_auto_takes_as_many_devices_as_can_share_the_replicas(number, num_devices):
    run = learners.parallelize(lambda x: x + 1, number, engine="auto")
    result = run(jnp.zeros(number))
    assert len(result.sharding.device_set) == num_devices


def draw(n):
    """Parameters and inputs of learners, and a step of gossip between them."""
    generator = np.random.default_rng(0)
    params = {"w": generator.normal(size=(n, 6, 4)).astype(np.float32)}
    inputs = generator.normal(size=(n, 3, 6)).astype(np.float32)

    def step(params, x, axis_name="learner"):
        optimizer = gossip.dpsgd(optax.sgd(0.1), topology.ring(n), axis_name=axis_name)
        gradient = jax.grad(lambda params: jnp.sum(jnp.tanh(x @ params["w"])))(params)
        updates, _ = optimizer.update(gradient, optimizer.init(params), params)
        return optax.apply_updates(params, updates)

    return params, inputs, step


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
@pytest.mark.parametrize("is_set", [False, True])
@pytest.mark.parametrize("engine", ["vmap", "shard_map"])
def test_a_mesh_of_ones_own(kind, is_set, engine):
    """A learner on two devices, which share its matrix by columns."""
    params, inputs, step = draw(4)
    expected = learners.parallelize(step, 4)(params, inputs)["w"]
    kinds = (jax.sharding.AxisType[kind],) * 2
    mesh = jax.make_mesh((4, 2), ("data", "model"), axis_types=kinds)
    columns = jax.NamedSharding(mesh, jax.P("data", None, "model"))
    options = {"axis_name": "data"}
    if engine == "shard_map" and not is_set:
        options["mesh"] = mesh
    with jax.set_mesh(mesh) if is_set else contextlib.nullcontext():
        run = learners.parallelize(
            functools.partial(step, axis_name="data"), 4, engine=engine, **options
        )
        found = run(jax.device_put(params, columns), inputs)["w"]
    np.testing.assert_allclose(found, expected, rtol=1e-6, atol=1e-6)


def test_a_mesh_without_the_learners_is_refused():
    mesh = jax.make_mesh((4, 2), ("data", "model"))
    with pytest.raises(ValueError, match=r"must have an axis 'learner' of size 4 .*, got"):
        learners.parallelize(shift, 4, engine="auto", mesh=mesh)
    with jax.set_mesh(mesh), pytest.raises(ValueError, match="Set `axis_name`"):
        learners.parallelize(shift, 4, engine="shard_map")
    with pytest.raises(ValueError, match=r'`mesh` is for engine="shard_map", got .vmap'):
        learners.parallelize(shift, 4, mesh=mesh)
    with pytest.raises(ValueError, match="leave out `devices`"):
        learners.parallelize(shift, 4, engine="auto", mesh=mesh, devices=jax.devices())


def test_bad_arguments_are_refused():
    with pytest.raises(ValueError, match=r'`engine` must be "auto", "vmap", .* got .mpi'):
        learners.parallelize(shift, 3, engine="mpi")
    with pytest.raises(ValueError, match="`devices` must be None"):
        learners.parallelize(shift, 3, devices=jax.devices())
    with pytest.raises(TypeError, match=r"the function tanh. For an Equinox module"):
        learners.replicate({"activation": jnp.tanh}, 3)


@pytest.mark.parametrize("engine", DEVICE_ENGINES)
def test_too_few_devices_name_the_remedy(engine):
    remedy = r'9 replicas on 8.*engine="auto".*"jax_num_cpu_devices", 9\)'
    with pytest.raises(ValueError, match=remedy):
        learners.parallelize(shift, 9, engine=engine)


@pytest.mark.slow
@pytest.mark.parametrize("num_learners", [0, -1])
@pytest.mark.parametrize("engine", ENGINES)
def test_learners_are_at_least_one(engine, num_learners):
    with pytest.raises(ValueError, match=f"`num_learners` must be at least 1, got {num_learners}"):
        learners.parallelize(shift, num_learners, engine=engine)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("shape", [(4, 2), ()])
def test_leaves_without_the_axis_of_learners_are_named(engine, shape):
    run = learners.parallelize(lambda x, tree: x + tree["w"], 3, engine=engine)
    with pytest.raises(ValueError, match=r"leading axis of 3 replicas, .*\[1\]\['w'\]"):
        run(jnp.zeros((3, 2)), {"w": jnp.zeros(shape)})


def run_together(results, address, time_limit=120.0):
    """Runs a process for each result to its end; never leaves one behind."""
    logs = [result.with_suffix(".log") for result in results]
    processes = []
    try:
        for i, (result, log) in enumerate(zip(results, logs, strict=True)):
            place = address, str(len(results)), str(i)
            command = [sys.executable, str(PROCESSES), *place, str(result)]
            with log.open("w") as sink:
                processes.append(subprocess.Popen(command, stdout=sink, stderr=sink))
        end = time.monotonic() + time_limit
        while any(p.poll() is None for p in processes):
            if any(p.poll() for p in processes) or time.monotonic() > end:
                break
            time.sleep(0.05)
        codes = [p.poll() for p in processes]
    finally:
        for process in processes:
            process.kill()
            process.wait()
    if any(code != 0 for code in codes):
        output = "\n".join(f"--- {log.name}\n{log.read_text()[-4000:]}" for log in logs)
        pytest.fail(f"The processes ended with {codes} (None: killed at the limit).\n{output}")


@pytest.mark.release
@pytest.mark.parametrize("num_processes", [2, 4])
def test_processes_train_as_the_simulation_does(num_processes, tmp_path, free_address):
    results = [tmp_path / f"process_{i}.npz" for i in range(num_processes)]
    run_together(results, free_address())
    script = runpy.run_path(str(PROCESSES))
    simulated = learners.parallelize(script["train"], 4)(script["problem"]())
    for result, owned in zip(results, np.split(np.arange(4), num_processes), strict=True):
        with np.load(result) as trained:
            assert len(trained) == 2 * len(owned)
            for i in owned:
                np.testing.assert_array_equal(trained[f"gossip {i}"], simulated["gossip"][i])
                # Means of four numbers, whose order of summation is the engine's, over ten steps.
                np.testing.assert_allclose(
                    trained[f"compressed {i}"], simulated["compressed"][i], rtol=1e-5, atol=1e-6
                )


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_replicate_and_place_gather_no_sharded_array(kind):
    kinds = (getattr(jax.sharding.AxisType, kind),) * 2
    mesh = jax.make_mesh((2, 4), ("learner", "fsdp"), axis_types=kinds)
    values = np.arange(32.0, dtype=np.float32).reshape(4, 8)
    weights = jax.device_put(values, jax.NamedSharding(mesh, jax.P(None, "fsdp")))
    copies = learners.replicate(weights, 2)
    on_all = jax.device_put(copies, jax.NamedSharding(mesh, jax.P(None, None, "fsdp")))
    for found in (copies, learners.place(on_all, 2, engine="shard_map", mesh=mesh)):
        assert found.addressable_shards[0].data.shape == (1, 4, 2)
        np.testing.assert_array_equal(found, [values, values])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["Auto", "Explicit"])
def test_parallelize_numbers_replicas_over_several_axes(kind):
    names = "site", "host"
    mesh = jax.make_mesh((4, 2), names, (jax.sharding.AxisType[kind],) * 2)
    options = {"engine": "shard_map", "mesh": mesh, "axis_name": names}

    def sum_within_sites(x):
        return jax.lax.psum(x, "host"), jax.lax.axis_index("site")

    values = np.arange(8, dtype=np.float32)
    for given in values, learners.place(values, 8, **options):
        sums, sites = learners.parallelize(sum_within_sites, 8, **options)(given)
        np.testing.assert_array_equal(sums, [1, 1, 5, 5, 9, 9, 13, 13])
        np.testing.assert_array_equal(sites, [0, 0, 1, 1, 2, 2, 3, 3])
    assert learners.average(sums) == 7
    with pytest.raises(ValueError, match="or a tuple of axes, of that size"):
        learners.parallelize(sum_within_sites, 4, **options)
    with pytest.raises(ValueError, match=r"sizes as `num_learners`.* pass `mesh="):
        learners.parallelize(sum_within_sites, 8, axis_name=names)


@pytest.mark.slow
def test_gossip_over_several_axes_is_refused_and_nesting_works():
    mesh = gossamer.make_mesh((2, 2), ("site", "host"))
    options = {"engine": "shard_map", "mesh": mesh, "axis_name": mesh.axis_names}
    weights = np.arange(4, dtype=np.float32)[:, None]

    def train(tx):
        def step(weights, state):
            updates, state = tx.update(0 * weights, state, weights)
            return weights + updates, state

        carry = weights, gossamer.replicate(tx.init(weights[0]), 4)
        step = learners.parallelize(step, 4, **options)
        for _ in range(20):
            carry = step(*carry)
        return carry[0]

    with pytest.raises(ValueError, match="gossip runs over one axis"):
        train(gossamer.dpsgd(optax.sgd(1), gossamer.topology.ring(4), axis_name=mesh.axis_names))
    tx = optax.sgd(1)
    for axis in mesh.axis_names:
        tx = gossamer.dpsgd(tx, gossamer.topology.ring(2), axis_name=axis, order="atc")
    np.testing.assert_allclose(train(tx), 1.5, rtol=1e-6)
