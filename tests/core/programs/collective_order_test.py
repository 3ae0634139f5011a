"""A program with collectives in branches gives the same results at its second start."""

import jax
import numpy as np
import optax
import pytest

import gossamer
from gossamer.core.programs import collective_order, compiled
from gossamer.physics import spins


def swap(x):
    return jax.lax.ppermute(x, "learner", [(0, 1), (1, 0)])


def swap_in_branch(times, x):
    return jax.lax.cond(times > 0, swap, lambda x: x, x)


def swap_in_loop(times, x):
    return jax.lax.fori_loop(0, times, lambda _, x: swap(x), x)


def lower_swaps(swap_times):
    """Ten independent swaps, each after a product that XLA leaves to other threads; and inputs."""
    mesh, rows = gossamer.make_mesh((2,), ("learner",)), jax.P("learner")

    @jax.jit
    @jax.shard_map(mesh=mesh, in_specs=(jax.P(), rows), out_specs=rows)
    def swap_squares(times, matrices):
        squares = [x @ x for x in matrices]
        return squares, list(map(swap_times, times, squares))

    matrices = np.random.default_rng(0).standard_normal((10, 2, 256, 256), np.float32)
    inputs = [np.int32(1)] * 10, list(matrices.reshape(10, 512, 256))
    return swap_squares.lower(*inputs), inputs


@pytest.fixture
def affected_jax(monkeypatch):
    monkeypatch.setattr(collective_order, "_LOADING_KEEPS_ORDER", False)


@pytest.fixture
def as_in_a_cluster(set_jax_cache):
    set_jax_cache(False)


@pytest.mark.usefixtures("as_in_a_cluster")
def test_at_the_second_start_each_swap_gets_its_own_array(tmp_path):
    lowered, inputs = lower_swaps(swap_in_branch)
    compiled.load_lowered(tmp_path, lowered, jax.devices()[:2])
    program = compiled.load_lowered(tmp_path, lowered, jax.devices()[:2])
    for _ in range(40):  # it is a race, which a loaded program of jax 0.10.2 loses in many calls
        squares, swapped = jax.device_get(program(*inputs))
        assert np.array_equal(swapped, np.roll(squares, 256, axis=1))


@pytest.mark.usefixtures("affected_jax", "as_in_a_cluster")
@pytest.mark.parametrize(
    ("swap_times", "num_files"), [(lambda _, x: swap(x), 1), (swap_in_branch, 0), (swap_in_loop, 0)]
)
def test_only_programs_without_nested_collectives_are_stored(tmp_path, swap_times, num_files):
    lowered, _ = lower_swaps(swap_times)
    compiled.load_lowered(tmp_path, lowered, jax.devices()[:2])
    assert len(list(tmp_path.rglob("*.program"))) == num_files


@pytest.mark.usefixtures("as_in_a_cluster")
def test_a_program_that_calls_python_is_not_stored(tmp_path):
    lowered = jax.jit(lambda x: jax.pure_callback(np.sin, x, x)).lower(np.float32(0))
    assert "callback" in lowered.as_text()  # by which calibration, too, tells such a program
    assert compiled.load_lowered(tmp_path, lowered, jax.devices()[:1])(np.float32(0)) == 0
    assert not list(tmp_path.rglob("*.program"))


def take_local_step(map_learners):
    optimizer = gossamer.local_steps(optax.sgd(0.1), 2)
    step = map_learners(lambda x: optimizer.update(x, optimizer.init(x), x), axis_name="learner")
    jax.eval_shape(step, np.ones((2, 3), "f4"))


def take_step_on_one_node():
    mesh = gossamer.make_mesh((1, 2), ("data", "fsdp"))
    optimizer = gossamer.across_nodes(gossamer.local_steps(optax.sgd(0.1), 2), mesh)

    def step(weights, state):
        updates, state = optimizer.update(weights, state, weights)
        return weights + updates, state

    weights = np.ones(4, "f4")
    jax.eval_shape(gossamer.per_node(step, mesh, batch=None), weights, optimizer.init(weights))


def spread_lattice(num_devices):
    model = spins.SpinModel(spins.Lattice("square", (4, 8)))
    spins.spread(spins.heat_bath, model, gossamer.make_mesh((num_devices,), ("rows",)))


def asks_the_cache():
    """Whether JAX looks for a new program in its cache."""
    events = []

    def listen(event, **_):
        events.append(event)

    jax.monitoring.register_event_listener(listen)
    jax.jit(lambda x: x + 1)(1)
    jax.monitoring.unregister_event_listener(listen)
    return "/jax/compilation_cache/compile_requests_use_cache" in events


@pytest.mark.usefixtures("affected_jax")
@pytest.mark.parametrize(
    ("use", "keeps_cache"),
    [
        pytest.param(lambda: take_local_step(jax.pmap), False, id="pmap"),
        pytest.param(lambda: take_local_step(jax.vmap), True, id="vmap"),
        pytest.param(take_step_on_one_node, False, id="per_node"),
        pytest.param(lambda: spread_lattice(2), False, id="lattice"),
        pytest.param(lambda: spread_lattice(1), True, id="one device"),
    ],
)
def test_the_cache_of_jax_is_off_once_several_cpus_exchange(set_jax_cache, use, keeps_cache):
    set_jax_cache(True)
    assert asks_the_cache()
    use()
    assert asks_the_cache() == keeps_cache
