"""The workloads of the benchmarks run inside a default `jax.shard_map`, with the native kernels."""

import jax
import numpy as np
import pytest

from gossamer.benchmarks import _programs
from gossamer.core.kernels.cpp import calls

pytestmark = pytest.mark.checkout

NUM_DEVICES = 4
PROGRAMS = _programs.choose([])


def in_shard_map(function):
    mesh = jax.make_mesh((NUM_DEVICES,), ("learner",), (jax.sharding.AxisType.Auto,))

    @jax.jit
    @jax.shard_map(mesh=mesh, in_specs=jax.P("learner"), out_specs=jax.P("learner"))
    def mapped(*blocks):
        results = function(*jax.tree.map(lambda x: x[0], blocks))
        return jax.tree.map(lambda x: jax.numpy.asarray(x)[None], results)

    return mapped


def trace(name):
    program = PROGRAMS[name](NUM_DEVICES)
    with jax.enable_x64(program.needs_float64):
        shapes = jax.eval_shape(program.arguments, jax.random.key(0))
        stacked = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((NUM_DEVICES, *x.shape), x.dtype), shapes
        )
        return in_shard_map(program.function).trace(*stacked)


@pytest.mark.release
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_workload_is_traced(name):
    assert {x.shape[0] for x in jax.tree.leaves(trace(name).out_info)} == {NUM_DEVICES}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "kernels"),
    [("hybrid", [calls.LSTM_FORWARD, calls.LSTM_BACKWARD]), ("crystal", [calls.SWEEP])],
)
def test_the_native_kernels_stay_in_use(name, kernels):
    if not calls.register():
        pytest.skip("gossamer was installed without its native kernels")
    text = trace(name).lower().as_text()
    assert all(kernel in text for kernel in kernels)


@pytest.mark.release
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_workload_gives_the_results_of_one_device(name):
    from gossamer.benchmarks.devices import devices  # which the wheel lacks

    program = PROGRAMS[name](NUM_DEVICES)
    with jax.enable_x64(program.needs_float64):
        draw = jax.jit(program.arguments)
        of_devices = [draw(jax.random.key(device)) for device in range(NUM_DEVICES)]
        stacked = jax.tree.map(lambda *x: jax.numpy.stack(x), *of_devices)
        actual = in_shard_map(program.function)(*stacked)
        if program.of_learner:
            expected = jax.jit(jax.vmap(program.function, axis_name="learner"))(*stacked)
        else:
            results = [jax.jit(program.function)(*arguments) for arguments in of_devices]
            expected = jax.tree.map(lambda *x: np.stack(x), *results)
    # The multispin sampler reports its acceptance as NaN.
    expected, actual = jax.tree.map(
        lambda x: np.where(x == x, x, 0), jax.device_get((expected, actual))
    )
    # A last bit may decide a ReLU, a code or a hypothesis. A sum over the devices is off by over 1.
    assert devices.measure_difference(expected, actual) < devices.TOLERANCE
