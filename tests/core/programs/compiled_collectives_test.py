"""A program with collectives in branches gives the same results at its second start."""

import jax
import numpy as np
import pytest

import gossamer
from gossamer.core.programs import compiled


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
def as_in_a_cluster(set_jax_cache):
    set_jax_cache(False)


@pytest.mark.usefixtures("as_in_a_cluster")
@pytest.mark.parametrize("swap_times", [swap_in_branch, swap_in_loop])
def test_at_the_second_start_each_swap_gets_its_own_array(tmp_path, swap_times):
    lowered, inputs = lower_swaps(swap_times)
    compiled.load_lowered(tmp_path, lowered, jax.devices()[:2])
    assert len(list(tmp_path.rglob("*.program"))) == 1
    program = compiled.load_lowered(tmp_path, lowered, jax.devices()[:2])
    for _ in range(40):  # it is a race, which a program with a wrong order loses in many calls
        squares, swapped = jax.device_get(program(*inputs))
        assert np.array_equal(swapped, np.roll(squares, 256, axis=1))


@pytest.mark.usefixtures("as_in_a_cluster")
def test_a_program_that_calls_python_is_not_stored(tmp_path):
    lowered = jax.jit(lambda x: jax.pure_callback(np.sin, x, x)).lower(np.float32(0))
    assert "callback" in lowered.as_text()  # by which calibration, too, tells such a program
    assert compiled.load_lowered(tmp_path, lowered, jax.devices()[:1])(np.float32(0)) == 0
    assert not list(tmp_path.rglob("*.program"))
